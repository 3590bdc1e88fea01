/* The kernels for main memory. reference.py explains the constants and the arithmetic, and gives the same bits.
 *
 * The tensors of a segment are the values, the packed bytes, the sizes, and then what __init__.py passes to each
 * kernel.
 */

#include "../../mixing/kernels/blocks.h"

#define BLOCK_BYTES(bits) (LANES * (bits) + 2)
#define DOUBLING 128
#define LEAST_SLACK(is_square) ((is_square) ? 3 * DOUBLING : DOUBLING)
#define SLACK_END (9 * DOUBLING)
#define RANGE (64 * DOUBLING)
#define DECAY(is_square) ((is_square) ? 2 : 4)
#define DESCENT (DOUBLING / 2)
#define LEAST 0x0d800000
#define LARGEST 0x7b800000
#define UNEVEN_BITS 3
#define STEP_FACTOR 0.8f
#define SHIFTS 31
#define EXCESS 6
#define USUAL_SHIFTS 4
#define REACH 5
#define MIN_SQUARE 1e-30f

#define ALL(number) ((ints){0} + (number))
#define EACH_BLOCK(segment, at) \
    for (const Segment *segment = segments; segment < segments + count; segment++) \
        for (int64_t at = 0; at < segment->length; at += BLOCK)
#define SIZES(segment, at) (ROW(words, segment, 2, 0) + (at) / LANES)
#define PACKED(segment, index, row, at) (ROW(uint8_t, segment, index, row) + (at) / BLOCK * BLOCK_BYTES(format.bits))

typedef struct {
    int bits, is_square;
} Format;

/* The codes of a block, and the 16 bits that tell its levels in all lanes. */
typedef struct {
    ints codes[VECTORS];
    ints word;
} Block;

INLINE floats
to_floats(ints numbers)
{
    return __builtin_convertvector(numbers, floats);
}

/* Byte k of row j holds the bits 8 j to 8 j + 7 of lane k, in which the eight vectors' codes follow each other. */
INLINE void
load_block(Block *block, const uint8_t *packed, int bits)
{
    naturals lanes[2] = {{0}};
    for (int j = 0; j < bits; j++) {
        const uint8_t *row = packed + j * LANES;
        lanes[j / 4] |= (naturals){row[0], row[1], row[2], row[3], row[4], row[5], row[6], row[7]} << 8 * (j % 4);
    }
    const naturals halves[] = {lanes[0], lanes[0] >> 2 * bits >> 2 * bits | lanes[1] << (32 - 4 * bits)};
    EACH(i, VECTORS) block->codes[i] = (ints)(halves[i / 4] >> bits * (i % 4)) & ((1 << bits) - 1);
    uint16_t word;
    memcpy(&word, packed + bits * LANES, sizeof word);
    block->word = ALL(word);
}

INLINE void
store_block(uint8_t *packed, const Block *block, int bits)
{
    naturals halves[2] = {{0}};
    EACH(i, VECTORS) halves[i / 4] |= (naturals)block->codes[i] << bits * (i % 4);
    const naturals lanes[] = {halves[0] | halves[1] << 2 * bits << 2 * bits, halves[1] >> (32 - 4 * bits)};
    for (int j = 0; j < bits; j++) {
        naturals row = (lanes[j / 4] >> 8 * (j % 4) & 255) << (naturals){0, 8, 16, 24, 0, 8, 16, 24};
        row |= (naturals)SHUFFLE((ints)row, 2, 3, 0, 1, 6, 7, 4, 5);
        row |= (naturals)SHUFFLE((ints)row, 1, 0, 3, 2, 5, 4, 7, 6);
        const uint32_t quarters[] = {row[0], row[4]};
        memcpy(packed + j * LANES, quarters, LANES);
    }
    const uint16_t word = (uint16_t)block->word[0];
    memcpy(packed + bits * LANES, &word, sizeof word);
}

/* Return 2 to the power of `-doublings`. */
INLINE floats
halved(ints doublings)
{
    return (floats)(ONE - (doublings << 23));
}

INLINE floats
lowest_level(ints shift, int bits)
{
    if (bits == 1)
        return (floats)((ints)halved(shift) & (shift != SHIFTS));
    return halved(6 + 2 * shift);
}

INLINE ints
middle_shift(ints shift)
{
    return maximum(shift, ALL(USUAL_SHIFTS)) - 1;
}

/* Write the values of a block, in their units. */
INLINE void
decode(floats *values, const Block *block, Format format)
{
    if (!format.is_square) {
        const int zero = (1 << (format.bits - 1)) - (format.bits <= UNEVEN_BITS);
        const floats step = from_bfloat16(block->word);
        EACH(i, VECTORS) {
            const ints is_present = (block->codes[i] != 0) | -(format.bits <= UNEVEN_BITS);
            values[i] = to_floats((block->codes[i] - zero) & is_present) * step;
        }
        return;
    }
    const floats high = (floats)(block->word >> 5 << 20);
    const floats low = high * lowest_level(block->word & SHIFTS, format.bits);
    const floats middle = high * halved(middle_shift(block->word & SHIFTS));
    EACH(i, VECTORS) {
        const ints codes = block->codes[i];
        if (format.bits == 1)
            values[i] = choose(codes == 1, high, low);
        else
            values[i] = choose(codes == 3, high, choose(codes == 2, middle, (floats)((ints)low & (codes == 1))));
    }
}

/* Write the logarithms of the units, which are at most zero. */
INLINE void
find_shifts(ints *shifts, const words *sizes, Format format)
{
    EACH(i, VECTORS) shifts[i] = widen(sizes[i]);
    const ints top = largest((floats *)shifts);
    ints furthest = {0};
    EACH(i, VECTORS) {
        shifts[i] = (top - shifts[i]) & (shifts[i] != 0);
        furthest = maximum(furthest, shifts[i] & -(widen(sizes[i]) & 1));
    }
    furthest = largest_of(furthest) & -format.is_square;
    const ints least_slack = ALL(LEAST_SLACK(format.is_square));
    EACH(i, VECTORS) {
        const ints distance = shifts[i] | (furthest & (widen(sizes[i]) == 0));
        const ints slack = maximum(minimum(SLACK_END - distance, least_slack + 2 * DOUBLING), least_slack);
        shifts[i] = maximum(minimum(slack - distance, ALL(0)), ALL(-RANGE));
    }
}

INLINE floats
unit_of(ints shifts)
{
    return (floats)(ONE + shifts * (1 << 16));
}

/* Return values in their units, limited so that no sum overflows. */
INLINE floats
in_units(floats values, ints shifts)
{
    const ints bits = (ints)(values / unit_of(shifts));
    return (floats)(minimum(bits & MAGNITUDE, ALL(LARGEST)) | (bits & ~MAGNITUDE));
}

INLINE floats
step_of_differences(const floats *values, floats top, int bits)
{
    const floats widest = top / (float)((1 << (bits - 1)) - (bits > UNEVEN_BITS));
    if (bits > UNEVEN_BITS)
        return widest;
    /* Sums of integers do not depend on their order. */
    const floats scale = 1023 / top;
    ints sum = {0}, squares = {0}, balance = {0};
    EACH(i, VECTORS) {
        const ints number = __builtin_convertvector(values[i] * scale, ints);
        const ints magnitude = maximum(number, -number);
        sum += magnitude;
        squares += magnitude * magnitude;
        balance += magnitude * number;
    }
    const floats usual = to_floats(sum_of(squares)) / to_floats(maximum(sum_of(sum), ALL(1))) / scale;
    const ints step = minimum(maximum((ints)(usual * STEP_FACTOR), ALL(LEAST)), (ints)widest);
    return (floats)(step | (sum_of(balance) & ~MAGNITUDE));
}

INLINE void
round_differences(Block *block, const floats *values, floats top, int bits)
{
    block->word = to_bfloat16(step_of_differences(values, top, bits)) & 0xffff;
    const floats inverse = 1 / from_bfloat16(block->word);
    const int zero = (1 << (bits - 1)) - (bits <= UNEVEN_BITS);
    const ints highest = ALL((1 << bits) - 1);
    EACH(i, VECTORS) {
        const ints codes = (ints)(values[i] * inverse + ROUNDER) - (ints)((floats){0} + ROUNDER) + zero;
        const ints is_present = (block->codes[i] != 0) | -(bits <= UNEVEN_BITS);
        block->codes[i] = minimum(maximum(codes, ALL(bits > UNEVEN_BITS)), highest) & is_present;
    }
}

INLINE void
round_squares(Block *block, const floats *values, floats top, int bits)
{
    const floats scale = 65536 / top;
    ints numbers[VECTORS], total = {0}, negated_least = ALL(-LARGEST);
    EACH(i, VECTORS) {
        numbers[i] = __builtin_convertvector(values[i] * scale, ints);
        total += numbers[i];
        const ints is_counted = (block->codes[i] != 0) | -(bits == 1);
        negated_least = maximum(negated_least, -((ints)values[i] | (LARGEST & ~is_counted)));
    }
    total = sum_of(total);
    /* The bits of a float are close to its logarithm. */
    const ints lowest = (EXCESS << 23) - largest_of(negated_least);
    ints shift, high_count = {0}, low_count = {0}, low_total = {0}, low_top = {0};
    floats weight;
    if (bits == 1) {
        EACH(i, VECTORS) {
            block->codes[i] = -(numbers[i] * BLOCK >= total);
            high_count += block->codes[i];
            low_total += numbers[i] & (block->codes[i] == 0);
        }
        high_count = sum_of(high_count);
        low_total = sum_of(low_total);
        low_count = BLOCK - high_count;
        const ints high = (ints)(to_floats(total - low_total) / to_floats(high_count) / scale);
        const ints low = (ints)(to_floats(low_total + low_count) / to_floats(maximum(low_count, ALL(1))) / scale);
        shift = (high - minimum(low, lowest) + (1 << 22)) >> 23;
        shift = minimum(maximum(shift, ALL(0)), ALL(SHIFTS));
        weight = to_floats(high_count);
    } else {
        EACH(i, VECTORS) {
            const ints codes = 1 - (numbers[i] > 2896) - (numbers[i] > 23170);
            block->codes[i] = codes & (block->codes[i] != 0);
            low_top = maximum(low_top, (ints)values[i] & (block->codes[i] == 1));
        }
        shift = ((ints)top - minimum(lowest, largest_of(low_top) - (1 << 23)) - (5 << 23)) >> 24;
        shift = minimum(maximum(shift, ALL(0)), ALL(SHIFTS));
        const ints middle = middle_shift(shift);
        if (shift[0] > USUAL_SHIFTS) {
            const ints middle_limit = (ints)top - ((middle + REACH) << 23);
            const ints high_limit = (ints)top - (minimum(middle, ALL(2 * REACH)) << 22);
            EACH(i, VECTORS) {
                const ints codes = 1 - ((ints)values[i] > middle_limit) - ((ints)values[i] > high_limit);
                block->codes[i] = codes & (block->codes[i] != 0);
            }
        }
        /* Each code is counted in one byte. */
        ints counts = {0};
        EACH(i, VECTORS) counts += ALL(1) << (block->codes[i] << 3);
        counts = sum_of(counts);
        low_count = counts >> 8 & 0xff;
        weight = to_floats(maximum(counts >> 24, ALL(1))) + to_floats(counts >> 16 & 0xff) * halved(middle);
    }
    const floats high = to_floats(total) / (weight + to_floats(low_count) * lowest_level(shift, bits)) / scale;
    block->word = ((ints)high + (1 << 19)) >> 20 << 5 | shift;
}

/* Round values that are given in their units. `block->codes` tells which of them are present. */
INLINE void
round_block(Block *block, const floats *values, Format format)
{
    const ints exact_top = largest(values);
    const floats top = (floats)maximum(exact_top, ALL(LEAST));
    if (format.is_square)
        round_squares(block, values, top, format.bits);
    else
        round_differences(block, values, top, format.bits);
    block->word &= exact_top != 0;
}

INLINE void
learn_block(words *sizes, const Block *block, const floats *values, const ints *shifts, Format format)
{
    const ints step = block->word & 0x7fff;
    EACH(i, VECTORS) {
        const ints old = widen(sizes[i]);
        const ints magnitude = ((ints)values[i] & MAGNITUDE) >> 16;
        ints is_present = magnitude != 0;
        const ints found = (magnitude + shifts[i]) & is_present;
        const ints was_confirmed = -(old & 1);
        ints is_confirmed = block->codes[i] >= format.bits, guess = found;
        if (!format.is_square) {
            is_confirmed = is_present;
            guess = (old | (step & (old == 0))) - DESCENT;
            is_present |= (step != 0) & ((block->codes[i] != 0) | -(format.bits <= UNEVEN_BITS));
        }
        is_confirmed |= was_confirmed;
        const ints peak = maximum((old - DECAY(format.is_square)) & was_confirmed, found);
        const ints size = (maximum((peak & is_confirmed) | (guess & ~is_confirmed), ALL(2)) & ~1) - is_confirmed;
        sizes[i] = narrow((size & is_present) | (old & ~is_present));
    }
}

/* Square gradients, and raise the squares to their `Floor`. */
INLINE void
square(floats *values, const Segment *segment, int64_t row, int64_t at, float limit)
{
    EACH(i, VECTORS) values[i] *= values[i];
    if (!segment->tensors[4].data)
        return;
    floats momentum[VECTORS], moment[VECTORS];
    load_values(momentum, ROW(float, segment, 4, row) + at, segment->length - at);
    load_values(moment, ROW(float, segment, 5, row) + at, segment->length - at);
    EACH(i, VECTORS) {
        const floats own = momentum[i] * momentum[i], most = moment[i] * limit;
        const floats least = choose(own < most, own, most) * (float)segment->factor;
        values[i] = choose(values[i] < least, least, values[i]);
    }
}

CLONES void
pack(const Segment *segments, int count, int bits, int is_square, float limit)
{
    const Format format = {bits, is_square};
    EACH_BLOCK(segment, at) {
        ints shifts[VECTORS];
        floats anchor[VECTORS] = {{0}};
        find_shifts(shifts, SIZES(segment, at), format);
        if (segment->tensors[3].data)
            load_values(anchor, ROW(float, segment, 3, 0) + at, segment->length - at);
        for (int64_t row = 0; row < segment->rows; row++) {
            Block block = {0};
            floats values[VECTORS];
            load_values(values, ROW(float, segment, 0, row) + at, segment->length - at);
            if (is_square)
                square(values, segment, row, at, limit);
            EACH(i, VECTORS) {
                const floats value = values[i] - anchor[i];
                const ints magnitude = (ints)value & MAGNITUDE;
                block.codes[i] = (values[i] != 0) & (magnitude != 0) & (magnitude < INFINITE);
                values[i] = in_units((floats)((ints)value & block.codes[i]), shifts[i]);
            }
            round_block(&block, values, format);
            store_block(PACKED(segment, 1, row, at), &block, bits);
        }
    }
}

CLONES void
add_up(const Segment *segments, int count, int bits, int is_square)
{
    const Format format = {bits, is_square};
    EACH_BLOCK(segment, at) {
        Block block = {0}, sum = {0};
        floats values[VECTORS], total[VECTORS] = {{0}};
        for (int64_t row = 0; row < segment->rows; row++) {
            load_block(&block, PACKED(segment, 3, row, at), bits);
            decode(values, &block, format);
            EACH(i, VECTORS) {
                total[i] += values[i] * ROW(float, segment, 0, 0)[row];
                sum.codes[i] |= block.codes[i];
            }
        }
        ints shifts[VECTORS] = {{0}};
        floats *leftover = segment->tensors[4].data ? ROW(floats, segment, 4, 0) + at / LANES : NULL;
        if (leftover) {
            find_shifts(shifts, SIZES(segment, at), format);
            EACH(i, VECTORS) {
                total[i] += in_units(leftover[i], shifts[i]);
                sum.codes[i] |= leftover[i] != 0;
            }
        }
        round_block(&sum, total, format);
        store_block(PACKED(segment, 1, 0, at), &sum, bits);
        if (leftover) {
            decode(values, &sum, format);
            EACH(i, VECTORS) leftover[i] = (total[i] - values[i]) * unit_of(shifts[i]);
        }
    }
}

CLONES void
unpack(const Segment *segments, int count, int bits, int is_square)
{
    const Format format = {bits, is_square};
    EACH_BLOCK(segment, at) {
        ints shifts[VECTORS];
        find_shifts(shifts, SIZES(segment, at), format);
        for (int64_t row = 0; row < segment->rows; row++) {
            Block block = {0};
            floats values[VECTORS];
            load_block(&block, PACKED(segment, 1, row, at), bits);
            decode(values, &block, format);
            EACH(i, VECTORS) values[i] *= unit_of(shifts[i]);
            store_values(ROW(float, segment, 0, row) + at, values, segment->length - at);
        }
    }
}

CLONES void
learn(const Segment *segments, int count, int bits, int is_square)
{
    const Format format = {bits, is_square};
    EACH_BLOCK(segment, at) {
        Block block = {0};
        ints shifts[VECTORS];
        find_shifts(shifts, SIZES(segment, at), format);
        floats values[VECTORS];
        load_block(&block, PACKED(segment, 1, 0, at), bits);
        decode(values, &block, format);
        learn_block(SIZES(segment, at), &block, values, shifts, format);
    }
}

CLONES void
apply_mean(const Segment *segments, int count, int bits)
{
    const Format format = {bits, 0};
    EACH_BLOCK(segment, at) {
        Block block = {0};
        ints shifts[VECTORS];
        floats anchor[VECTORS], mean[VECTORS], own[VECTORS], values[VECTORS];
        const int64_t length = segment->length - at;
        find_shifts(shifts, SIZES(segment, at), format);
        load_block(&block, PACKED(segment, 1, 0, at), bits);
        decode(mean, &block, format);
        learn_block(SIZES(segment, at), &block, mean, shifts, format);
        EACH(i, VECTORS) mean[i] *= unit_of(shifts[i]);
        load_values(anchor, ROW(float, segment, 3, 0) + at, length);
        for (int64_t row = 0; row < segment->rows; row++) {
            if (!ROW(uint8_t, segment, 5, 0)[row])
                continue;
            load_block(&block, PACKED(segment, 4, row, at), bits);
            decode(own, &block, format);
            load_values(values, ROW(float, segment, 0, row) + at, length);
            EACH(i, VECTORS) {
                const floats change = mean[i] - own[i] * unit_of(shifts[i]);
                values[i] = choose((values[i] == 0) & (anchor[i] != 0), values[i], values[i] + change);
            }
            store_values(ROW(float, segment, 0, row) + at, values, length);
        }
        EACH(i, VECTORS) anchor[i] += mean[i];
        store_values(ROW(float, segment, 3, 0) + at, anchor, length);
    }
}

CLONES void
replace_squares(const Segment *segments, int count, int bits, float floor)
{
    const Format format = {bits, 1};
    EACH_BLOCK(segment, at) {
        floats mean[VECTORS] = {{0}};
        const int64_t length = segment->length - at;
        const float weight = (float)segment->factor;
        if (segment->tensors[1].data) {
            Block block = {0};
            ints shifts[VECTORS];
            find_shifts(shifts, SIZES(segment, at), format);
            load_block(&block, PACKED(segment, 1, 0, at), bits);
            decode(mean, &block, format);
            EACH(i, VECTORS) mean[i] *= unit_of(shifts[i]);
        }
        for (int64_t row = 0; row < segment->rows; row++) {
            floats moment[VECTORS], values[VECTORS] = {{0}};
            load_values(moment, ROW(float, segment, 0, row) + at, length);
            if (segment->tensors[3].data)
                load_values(values, ROW(float, segment, 3, row) + at, length);
            EACH(i, VECTORS) {
                const floats own = values[i] * values[i];
                const floats replaced = moment[i] + weight * (mean[i] + MIN_SQUARE - own);
                const floats least = weight * (floor * own);
                moment[i] = choose(replaced < least, least, replaced);
            }
            store_values(ROW(float, segment, 0, row) + at, moment, length);
        }
    }
}
