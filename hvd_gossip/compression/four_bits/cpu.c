/* The kernels of cpu.py. __init__.py describes the format. Each makes one pass over memory.
 *
 * They use only operations that IEEE 754 defines exactly, so all processors and PyTorch's operators give the same bits.
 * The loops over a block have no branches, so that compilers vectorize them for the widest registers of a processor.
 */

#include "../../mixing/kernels/blocks.h"

#define HALF (BLOCK / 2)
#define QUARTER (BLOCK / 4)
#define BLOCK_BYTES (HALF + 3)
/* So many blocks pass each phase together, since each phase of one block has to wait for its largest value. */
#define GROUP 4
/* The processor would not fetch the next blocks by itself while it computes the later phases of a group. */
#define AHEAD (12 * BLOCK)
#define CACHE_LINE 64
/* Subtracting this from the bits of a float halves it, as ERROR_LIMIT in reference.py does. */
#define HALVING (1 << 23)
#define ODD 0x4f6cdd1d

/* reference.py explains these constants. */
#define COLUMNS 1024
#define LEVELS 7
#define ZERO 8
#define DOUBLING 256
#define MAX_SIZE (48 * DOUBLING)
#define CHANCE_BELOW (-4 * DOUBLING)
#define CHANCE_ABOVE (3 * DOUBLING / 2)
#define SIZE_SHIFT 15
#define TOP_SHIFT 17
#define CAP_SHIFT 19
#define CAP_BITS 10
#define MIN_RANGE 0x02000000
#define NEAR_OVERFLOW 0x7f000000

#define EACH_VALUE(i) for (int i = 0; i < BLOCK; i++)
/* GCC would unroll so short a loop before it vectorizes. */
#define EACH_WORD(i) _Pragma("GCC unroll 4") for (int i = 0; i < QUARTER; i++)
#define PREFETCH(block, is_written) \
    EACH(line, (int)sizeof *(block) * BLOCK / CACHE_LINE) \
    __builtin_prefetch((const char *)((block) + AHEAD) + line * CACHE_LINE, is_written)

/* The words of a block, with four codes each. */
typedef uint16_t Quads __attribute__((vector_size(2 * QUARTER), aligned(1), may_alias));
typedef int32_t WideQuads __attribute__((vector_size(4 * QUARTER), aligned(4), may_alias));

/* Both numbers count in the bits of a float. */
typedef struct {
    int32_t top, cap;
} Header;

/* `present` is -1 for the values that have a gradient, and 0 for the others. */
typedef struct {
    float values[BLOCK];
    int32_t offsets[BLOCK];
    int32_t present[BLOCK];
    Header header;
} __attribute__((aligned(CACHE_LINE))) Block;

INLINE int32_t
bits_of(float value)
{
    int32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINE float
float_of(int32_t bits)
{
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

INLINE int32_t
min(int32_t a, int32_t b)
{
    return a < b ? a : b;
}

INLINE int32_t
max(int32_t a, int32_t b)
{
    return a > b ? a : b;
}

INLINE int32_t
range_of(Header header, int32_t offset)
{
    return header.top - header.cap + min(offset, header.cap);
}

INLINE float
step_of(Header header, int32_t offset, float factor)
{
    return float_of(range_of(header, offset)) * (factor * (1.0f / LEVELS));
}

INLINE float
value_of(int32_t code, float step)
{
    const float value = (float)(code - ZERO) * step;
    return code ? value : 0;
}

INLINE Header
find_header(const Block *block)
{
    int32_t top = MIN_RANGE;
    int32_t base = MIN_RANGE;
    EACH_VALUE(i) {
        const int32_t magnitude = bits_of(block->values[i]) & MAGNITUDE;
        top = max(top, magnitude);
        base = max(base, magnitude - block->offsets[i]);
    }
    return (Header){top, top - base};
}

INLINE Header
round_header(Header exact)
{
    const int32_t top = min(exact.top + (1 << (TOP_SHIFT - 1)), INFINITE - 1) >> TOP_SHIFT << TOP_SHIFT;
    const int32_t cap = max(exact.cap + (top - exact.top), 0) >> CAP_SHIFT << CAP_SHIFT;
    return (Header){top, cap};
}

INLINE void
load_codes(int32_t *codes, Quads packed)
{
    int32_t quads[QUARTER];
    *(WideQuads *)quads = __builtin_convertvector(packed, WideQuads);
    EACH(k, 4)
        EACH_WORD(i) codes[k * QUARTER + i] = quads[i] >> 4 * k & 15;
}

INLINE Header
load_header(const uint8_t *packed)
{
    uint32_t last_word;
    memcpy(&last_word, packed + BLOCK_BYTES - sizeof last_word, sizeof last_word);
    const int32_t fields = last_word >> 8;
    return (Header){fields >> CAP_BITS << TOP_SHIFT, (fields & ((1 << CAP_BITS) - 1)) << CAP_SHIFT};
}

INLINE void
store_block(uint8_t *restrict packed, const int32_t *restrict codes, Header header)
{
    int32_t quads[QUARTER];
    EACH_WORD(i) quads[i] = codes[i] | codes[QUARTER + i] << 4 | codes[HALF + i] << 8 | codes[3 * QUARTER + i] << 12;
    *(Quads *)packed = __builtin_convertvector(*(const WideQuads *)quads, Quads);
    const int32_t fields = header.top >> TOP_SHIFT << CAP_BITS | header.cap >> CAP_SHIFT;
    EACH(i, 3) packed[HALF + i] = (uint8_t)(fields >> 8 * i);
}

INLINE void
add_errors(Block *restrict block, const uint16_t *restrict errors)
{
    const Header header = block->header;
    if (header.top >= NEAR_OVERFLOW)
        return;
    EACH_VALUE(i) {
        const int32_t limit = range_of(header, block->offsets[i]) - HALVING;
        const int32_t error = (int32_t)((uint32_t)errors[i] << 16) & block->present[i];
        block->values[i] += float_of(min(error & MAGNITUDE, limit) | (error & ~MAGNITUDE));
    }
    block->header = find_header(block);
}

INLINE void
store_rounded(uint8_t *restrict packed, uint16_t *restrict new_errors, const Block *restrict block)
{
    const Header header = round_header(block->header);
    int32_t codes[BLOCK];
    EACH_VALUE(i) {
        const float step = step_of(header, block->offsets[i], 1);
        const float shifted = block->values[i] / step + (ROUNDER + ZERO);
        const uint32_t error = bits_of(block->values[i] - (shifted - (ROUNDER + ZERO)) * step);
        codes[i] = bits_of(shifted) & 15 & block->present[i];
        new_errors[i] = (uint16_t)((error + 0x8000) >> 16);
    }
    store_block(packed, codes, header);
}

static void
store_non_finite(uint8_t *packed, uint16_t *new_errors, const Block *block)
{
    int32_t codes[BLOCK];
    EACH_VALUE(i) {
        const int32_t magnitude = bits_of(block->values[i]) & MAGNITUDE;
        const int32_t infinity = block->values[i] > 0 ? ZERO + LEVELS : ZERO - LEVELS;
        codes[i] = magnitude < INFINITE ? 0 : magnitude == INFINITE ? infinity : ZERO;
        new_errors[i] = 0;
    }
    store_block(packed, codes, (Header){INFINITE, 0});
}

INLINE void
round_group(uint8_t *packed, uint16_t *new_errors, Block *group, const uint16_t *errors, size_t count)
{
    for (size_t b = 0; b < count; b++, errors += BLOCK) {
        PREFETCH(errors, 0);
        add_errors(group + b, errors);
    }
    for (size_t b = 0; b < count; b++, packed += BLOCK_BYTES, new_errors += BLOCK) {
        PREFETCH(new_errors, 1);
        __builtin_prefetch(packed + AHEAD, 1);
        if (group[b].header.top < INFINITE)
            store_rounded(packed, new_errors, group + b);
        else
            store_non_finite(packed, new_errors, group + b);
    }
}

CLONES void
pack(uint8_t *packed, uint16_t *new_errors, const float *values, const uint16_t *errors, const int16_t *sizes,
     size_t blocks)
{
    for (size_t first = 0; first < blocks; first += GROUP) {
        const size_t count = blocks - first < GROUP ? blocks - first : GROUP;
        Block group[GROUP];
        for (Block *block = group; block < group + count; block++, values += BLOCK, sizes += BLOCK) {
            PREFETCH(values, 0);
            PREFETCH(sizes, 0);
            EACH_VALUE(i) {
                block->values[i] = values[i];
                block->offsets[i] = sizes[i] << SIZE_SHIFT;
                block->present[i] = bits_of(values[i]) & MAGNITUDE ? -1 : 0;
            }
            block->header = find_header(block);
        }
        round_group(packed + first * BLOCK_BYTES, new_errors + first * BLOCK, group, errors + first * BLOCK, count);
    }
}

INLINE void
sum_parts(Block *restrict block, const uint8_t *restrict part, size_t members, size_t stride, float factor)
{
    float total[BLOCK];
    int32_t codes[BLOCK];
    Quads seen = *(const Quads *)part;
    Header header = load_header(part);
    load_codes(codes, seen);
    EACH_VALUE(i) total[i] = value_of(codes[i], step_of(header, block->offsets[i], factor));
    while (--members) {
        part += stride;
        __builtin_prefetch(part + AHEAD);
        header = load_header(part);
        load_codes(codes, *(const Quads *)part);
        EACH_VALUE(i) total[i] += value_of(codes[i], step_of(header, block->offsets[i], factor));
        seen |= *(const Quads *)part;
    }
    load_codes(codes, seen);
    EACH_VALUE(i) {
        block->values[i] = total[i];
        block->present[i] = codes[i] ? -1 : 0;
    }
}

CLONES void
add_up(uint8_t *packed, uint16_t *new_errors, const uint8_t *parts, const uint16_t *errors, const int16_t *sizes,
       size_t blocks, size_t members, size_t stride, float factor)
{
    for (size_t first = 0; first < blocks; first += GROUP) {
        const size_t count = blocks - first < GROUP ? blocks - first : GROUP;
        Block group[GROUP];
        for (Block *block = group; block < group + count; block++, parts += BLOCK_BYTES, sizes += BLOCK) {
            PREFETCH(sizes, 0);
            EACH_VALUE(i) block->offsets[i] = sizes[i] << SIZE_SHIFT;
            sum_parts(block, parts, members, stride, factor);
            block->header = find_header(block);
        }
        round_group(packed + first * BLOCK_BYTES, new_errors + first * BLOCK, group, errors + first * BLOCK, count);
    }
}

INLINE int32_t
rounded_mean(int32_t total, int32_t count)
{
    /* Nearly all blocks are full, and a division by a constant is much faster. */
    return count == BLOCK ? (total + HALF) / BLOCK : (total + count / 2) / max(count, 1);
}

INLINE void
learn_sizes(int16_t *restrict sizes, const int32_t *restrict codes, Header header, int16_t growth)
{
    /* These numbers fit 16 bits, so a register holds twice as many of them as of the values. */
    int16_t changes[BLOCK];
    int16_t present[BLOCK];
    uint16_t total = 0;
    uint16_t count = 0;
    EACH_VALUE(i) {
        const float shrink = float_of(ONE - max((sizes[i] << SIZE_SHIFT) - header.cap, 0));
        const int16_t level = (int16_t)bits_of((float)(codes[i] - ZERO) * shrink + ROUNDER);
        present[i] = (int16_t)codes[i] ? -1 : 0;
        changes[i] = (int16_t)(level * level * growth) & present[i];
        total += changes[i];
        count -= present[i];
    }
    const int16_t mean = (int16_t)rounded_mean(total, count);
    EACH_VALUE(i) {
        const int16_t size = (int16_t)(sizes[i] + changes[i] - (mean & present[i]));
        sizes[i] = size < 0 ? 0 : size > MAX_SIZE ? MAX_SIZE : size;
    }
}

/* Write the values unless they are NULL, and let the sizes learn unless `growth` is 0. */
CLONES void
unpack(float *restrict values, const uint8_t *restrict packed, int16_t *restrict sizes, size_t blocks, int32_t growth)
{
    for (size_t b = 0; b < blocks; b++, packed += BLOCK_BYTES, sizes += BLOCK) {
        int32_t codes[BLOCK];
        const Header header = load_header(packed);
        load_codes(codes, *(const Quads *)packed);
        __builtin_prefetch(packed + AHEAD);
        PREFETCH(sizes, 0);
        if (values) {
            PREFETCH(values, 1);
            EACH_VALUE(i) values[i] = value_of(codes[i], step_of(header, sizes[i] << SIZE_SHIFT, 1));
            values += BLOCK;
        }
        if (growth && header.top < INFINITE)
            learn_sizes(sizes, codes, header, (int16_t)growth);
    }
}

CLONES void
first_sizes(int16_t *restrict sizes, const float *restrict mean, size_t blocks)
{
    for (size_t b = 0; b < blocks; b++, sizes += BLOCK, mean += BLOCK) {
        int32_t logarithms[BLOCK];
        int32_t seen[BLOCK];
        int32_t total = 0;
        int32_t count = 0;
        PREFETCH(mean, 0);
        EACH_VALUE(i) {
            const int32_t magnitude = bits_of(mean[i]) & MAGNITUDE;
            seen[i] = magnitude > 0 && magnitude < INFINITE ? -1 : 0;
            logarithms[i] = magnitude >> SIZE_SHIFT;
            total += logarithms[i] & seen[i];
            count -= seen[i];
        }
        const int32_t center = rounded_mean(total, count);
        EACH_VALUE(i) {
            const int32_t deviation = (logarithms[i] - center) & seen[i];
            const int32_t chance = min(max(deviation, CHANCE_BELOW), CHANCE_ABOVE);
            sizes[i] = (int16_t)min(max(deviation - chance + MAX_SIZE / 2, 0), MAX_SIZE);
        }
    }
}

static inline int32_t
weight_of(uint32_t position)
{
    int32_t mixed = (position + 1) * ODD;
    mixed = (uint32_t)(mixed ^ mixed >> 15) * ODD;
    return (mixed ^ mixed >> 15) | 1;
}

/* Return the fingerprint of `length` integers of 2 or 4 bytes. */
INLINE uint64_t
fingerprint(const char *words, size_t length, int itemsize, const int32_t *weights)
{
    uint64_t total = 0;
    for (size_t at = 0; at < length; at += COLUMNS / 4) {
        const char *part = words + at * itemsize;
        const int32_t *factors = weights + at % COLUMNS;
        const size_t count = length - at < COLUMNS / 4 ? length - at : COLUMNS / 4;
        uint64_t sum = 0;
        EACH(line, COLUMNS / CACHE_LINE) __builtin_prefetch(part + 4 * COLUMNS + line * CACHE_LINE);
        if (itemsize == 2)
            for (size_t i = 0; i < count; i++)
                sum += (int64_t)((const int16_t *)part)[i] * factors[i];
        else
            for (size_t i = 0; i < count; i++)
                sum += (int64_t)((const int32_t *)part)[i] * factors[i];
        total += sum * weight_of(COLUMNS + at / COLUMNS);
    }
    return total;
}

/* Add the fingerprint of each of `count` tensors to its total. */
CLONES void
add_fingerprints(uint64_t *totals, const uint64_t *addresses, const uint64_t *lengths, size_t count, int itemsize)
{
    int32_t weights[COLUMNS];
    for (int i = 0; i < COLUMNS; i++)
        weights[i] = weight_of(i);
    for (size_t i = 0; i < count; i++)
        totals[i] += fingerprint((const char *)(uintptr_t)addresses[i], lengths[i], itemsize, weights);
}
