/* The kernels for main memory. reference.py explains the constants and the arithmetic, and gives the same bits.
 *
 * The tensors of a segment are the values, the packed bytes, and then what __init__.py passes to each kernel.
 */

#include "../../mixing/kernels/blocks.h"

#define LEAST 0x0d800000
#define LARGEST 0x7b800000
#define SQUARE_BYTES 36
#define NEGLIGIBLE 0x1p-5f
#define MIN_SPACING 0x49800000

#define EACH_BLOCK(segment, at) \
    for (const Segment *segment = segments; segment < segments + count; segment++) \
        for (int64_t at = 0; at < segment->length; at += BLOCK)
#define SQUARES(index, row) (ROW(uint8_t, segment, index, row) + at / BLOCK * SQUARE_BYTES)
#define VALUES(index, row) (ROW(float, segment, index, row) + at)
#define LOAD(values, index, row) load_values(values, VALUES(index, row), segment->length - at)
#define STORE(index, row, values) store_values(VALUES(index, row), values, segment->length - at)

/* Return the bits of magnitudes, which are limited, and zero for values that are not finite. */
INLINE ints
finite_magnitudes(floats values)
{
    const ints magnitudes = (ints)values & MAGNITUDE;
    return minimum(magnitudes, ALL(LARGEST)) & (magnitudes < INFINITE);
}

/* The format has eight lanes. A wider vector holds each of them twice, and takes two codes from each at a time. */
#ifndef LOAD_EIGHT
#define LOAD_EIGHT(address) (*(const ints *)(address))
#endif
#define FIRST_BIT(i) ((naturals)(LANE_NUMBERS / 8 + (i) % (VECTORS / 2) * LANES / 8) * 4)

INLINE void
load_codes(ints *codes, const uint8_t *packed)
{
    prefetch(packed, 1);
    const naturals first = (naturals)LOAD_EIGHT(packed);
    EACH(i, VECTORS) codes[i] = (ints)((i < VECTORS / 2 ? first : first >> 16) >> FIRST_BIT(i)) & 15;
}

INLINE void
store_codes(uint8_t *packed, const ints *codes)
{
    naturals halves[2] = {{0}};
    EACH(i, VECTORS) halves[2 * i / VECTORS] |= (naturals)codes[i] << FIRST_BIT(i);
    EACH(i, 2) halves[i] |= (naturals)swap((ints)halves[i], LANES - 8);
    const naturals lanes = halves[0] | halves[1] << 16;
    memcpy(packed, &lanes, 32);
}

INLINE floats
spacings_of(ints words)
{
    return (floats)(((words & 31) << 21) + MIN_SPACING);
}

/* Pack up to LANES blocks, given their finite squares. The numbers that describe a block are computed for all of them
 * at once, each in one lane. Index 0 is the lower band, and 1 the upper one. */
INLINE void
encode_squares(uint8_t *packed, ints squares[][VECTORS], int blocks)
{
#define BAND(bands) pick(is_upper, ALL(((ints *)bands)[1][b]), ALL(((ints *)bands)[0][b]))
    ints highs[LANES], lows[LANES], tops[2], bottoms[2];
    for (int b = 0; b < blocks; b++) {
        ints high = ALL(LEAST), low = ALL(LARGEST);
        EACH(i, VECTORS) {
            high = maximum(high, squares[b][i]);
            /* Zeros wrap around, and so do not count. */
            low = minimum(low, (squares[b][i] - 1) & MAGNITUDE);
        }
        highs[b] = high;
        lows[b] = ~low;
    }
    tops[1] = reduce_each(highs, blocks, maximum);
    bottoms[0] = minimum(maximum(-reduce_each(lows, blocks, maximum), ALL(LEAST)), tops[1]);
    const ints middle = bottoms[0] + ((tops[1] - bottoms[0]) >> 1);

    for (int b = 0; b < blocks; b++) {
        ints high = {0}, low = ALL(MAGNITUDE);
        EACH(i, VECTORS) {
            /* The distances of the lower band wrap around, and follow those of the upper band. */
            const ints distance = (maximum(squares[b][i], ALL(LEAST)) - middle[b]) & MAGNITUDE;
            high = maximum(high, distance);
            low = minimum(low, distance);
        }
        highs[b] = high;
        lows[b] = -low;
    }
    tops[0] = maximum(middle + (reduce_each(highs, blocks, maximum) | ~MAGNITUDE), bottoms[0]);
    bottoms[1] = middle - reduce_each(lows, blocks, maximum);

    ints words[2], spacings[2], bases[2], wanted[2][LANES], sent[2][LANES];
    floats inverses[2];
    EACH(band, 2) {
        const floats exact = to_floats(tops[band] - bottoms[band]) * (1.0f / (6 + band));
        words[band] = (maximum((ints)exact, ALL(MIN_SPACING)) - MIN_SPACING + (1 << 21) - 1) >> 21;
        spacings[band] = to_ints(spacings_of(words[band]));
        inverses[band] = 1 / spacings_of(words[band]);
        bases[band] = MIN_SPACING + (tops[band] & 0x7fffff);
    }
    for (int b = 0; b < blocks; b++) {
        ints codes[VECTORS], sums[2] = {{0}}, upper_sums[2] = {{0}};
        EACH(i, VECTORS) {
            const ints is_present = squares[b][i] > 0, logarithm = maximum(squares[b][i], ALL(LEAST));
            const ints is_upper = (middle[b] - 1 - logarithm) >> 31;
            const ints distance = BAND(tops) - logarithm;
            const ints level = to_ints(to_floats(distance) * (floats)BAND(inverses) + 0.5f);
            const ints distances[] = {distance, level * BAND(spacings)};
            EACH(k, 2) {
                const ints term = to_ints((floats)((BAND(bases) - distances[k]) & is_present));
                sums[k] += term;
                upper_sums[k] += term & is_upper;
            }
            codes[i] = ((7 | (is_upper & 8)) - level) & is_present;
        }
        wanted[0][b] = sums[0] - upper_sums[0];
        wanted[1][b] = upper_sums[0];
        sent[0][b] = sums[1] - upper_sums[1];
        sent[1][b] = upper_sums[1];
        store_codes(packed + b * SQUARE_BYTES, codes);
    }
    EACH(band, 2) {
        const floats divisor = to_floats(maximum(reduce_each(sent[band], blocks, add), ALL(1)));
        const floats highest = (floats)tops[band] * (to_floats(reduce_each(wanted[band], blocks, add)) / divisor);
        words[band] |= ((ints)highest + (1 << 19)) >> 20 << 5;
    }
    const naturals headers = (naturals)words[1] << 16 | (naturals)words[0];
    for (int b = 0; b < blocks; b++)
        memcpy(packed + b * SQUARE_BYTES + 32, (const uint32_t *)&headers + b, 4);
}

/* Add the block at this position to a tile, and pack the tile if it is full or the row ends. */
INLINE void
collect_squares(ints tile[][VECTORS], const floats *squares, const Segment *segment, int64_t row, int64_t at)
{
    const int b = at / BLOCK % LANES;
    EACH(i, VECTORS) tile[b][i] = finite_magnitudes(squares[i]);
    if (b == LANES - 1 || at + BLOCK >= segment->length)
        encode_squares(SQUARES(1, row) - b * SQUARE_BYTES, tile, b + 1);
}

INLINE void
decode_squares(floats *squares, const uint8_t *packed)
{
    ints codes[VECTORS];
    int32_t header;
    load_codes(codes, packed);
    memcpy(&header, packed + 32, sizeof header);
    ints levels[16 / LANES];
    EACH(i, 16 / LANES) {
        const ints code = LANE_NUMBERS + i * LANES;
        const ints word = ALL(header) >> 2 * (code & 8) & 0xffff;
        levels[i] = ((word >> 5 << 20) - (~code & 7) * to_ints(spacings_of(word))) & (code != 0);
    }
    EACH(i, VECTORS)
        squares[i] = (floats)pick(codes[i] > 7, look_up(levels[8 / LANES], codes[i]), look_up(levels[0], codes[i]));
}

CLONES void
pack_squares(const Segment *segments, int count, float limit)
{
    ints tile[LANES][VECTORS];
    EACH_ROW(segment, row) {
        for (int64_t at = 0; at < segment->length; at += BLOCK) {
            floats squares[VECTORS], momentum[VECTORS], moment[VECTORS];
            LOAD(squares, 0, row);
            EACH(i, VECTORS) squares[i] *= squares[i];
            if (segment->tensors[2].data) {
                LOAD(momentum, 2, row);
                LOAD(moment, 3, row);
                EACH(i, VECTORS) {
                    const floats own = smaller(momentum[i] * momentum[i], moment[i] * limit);
                    squares[i] = larger(own * (float)segment->factor, squares[i]);
                    squares[i] = choose(squares[i] < moment[i] * NEGLIGIBLE, (floats){0}, squares[i]);
                }
            }
            collect_squares(tile, squares, segment, row, at);
        }
    }
}

CLONES void
add_squares(const Segment *segments, int count)
{
    ints tile[LANES][VECTORS];
    EACH_BLOCK(segment, at) {
        floats squares[VECTORS], total[VECTORS];
        EACH(i, VECTORS) total[i] = (floats){0};
        for (int64_t row = 0; row < segment->rows; row++) {
            decode_squares(squares, SQUARES(2, row));
            EACH(i, VECTORS) total[i] += squares[i] * ROW(float, segment, 0, 0)[row];
        }
        collect_squares(tile, total, segment, 0, at);
    }
}

CLONES void
replace_squares(const Segment *segments, int count, float floor)
{
    EACH_BLOCK(segment, at) {
        const float weight = (float)segment->factor;
        floats mean[VECTORS], moment[VECTORS], values[VECTORS];
        EACH(i, VECTORS) mean[i] = values[i] = (floats){0};
        if (segment->tensors[1].data)
            decode_squares(mean, SQUARES(1, 0));
        for (int64_t row = 0; row < segment->rows; row++) {
            LOAD(moment, 0, row);
            if (segment->tensors[2].data)
                LOAD(values, 2, row);
            EACH(i, VECTORS) {
                const floats own = values[i] * values[i];
                const floats replaced = moment[i] + weight * (mean[i] + (floats)ALL(LEAST) - own);
                moment[i] = larger(weight * (floor * own), replaced);
            }
            STORE(0, row, moment);
        }
    }
}
