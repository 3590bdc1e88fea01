/* The kernels of cpu.py. __init__.py describes the format. Each makes one pass over memory.
 *
 * They use only operations that IEEE 754 defines exactly, so all processors and PyTorch's operators give the same bits.
 */

#include "../../mixing/kernels/blocks.h"

#define BLOCK_BYTES (BLOCK / 2 + 2)
/* So many blocks pass each phase together, since each phase of one block has to wait for its largest value. */
#define GROUP 4
/* The processor would not fetch the next blocks by itself while it computes the later phases of a group. */
#define AHEAD (12 * VECTORS)
#define LEVELS 7
#define ZERO 8
#define MAX_SIZE (48 * 256)
#define ERROR_LIMIT 0.5f
#define ODD 0x9e3779b97f4a7c15

/* Values in their units. `present` is -1 for those that have a gradient, and 0 for the others. */
typedef struct {
    floats values[VECTORS];
    floats units[VECTORS];
    ints present[VECTORS];
    ints top;
} Block;

INLINE floats
units_of(words sizes)
{
    return (floats)((widen(sizes) << 15) + ONE);
}

/* Word k of a packed block holds the codes of lane k, that of the first vector in its lowest bits. */
INLINE ints
codes_of(const uint8_t *packed, int vector)
{
    return (*(const ints *)packed >> 4 * vector) & 15;
}

INLINE floats
step_of(const uint8_t *packed)
{
    uint16_t step;
    memcpy(&step, packed + BLOCK / 2, sizeof step);
    return from_bfloat16((ints){0} + step);
}

INLINE void
store_block(uint8_t *packed, ints codes, uint16_t step)
{
    *(ints *)packed = codes;
    memcpy(packed + BLOCK / 2, &step, sizeof step);
}

INLINE floats
values_of(ints codes, floats step)
{
    return (floats)((ints)(__builtin_convertvector(codes - ZERO, floats) * step) & (codes != 0));
}

INLINE void
store_non_finite(uint8_t *packed, words *new_errors, const Block *block)
{
    naturals all = {0};
    EACH(i, VECTORS) {
        const ints bits = (ints)block->values[i];
        const ints infinity = (ZERO - LEVELS) + ((bits > 0) & 2 * LEVELS);
        const ints codes = (((bits & MAGNITUDE) == INFINITE) & infinity) | (((bits & MAGNITUDE) > INFINITE) & ZERO);
        all |= (naturals)codes << 4 * i;
        new_errors[i] = (words){0};
    }
    store_block(packed, (ints)all, INFINITE >> 16);
}

/* Add the old errors to a block whose values are finite, and replace its `top` by its step. */
INLINE void
add_errors(Block *block, const words *errors)
{
    const ints limit = (ints)((floats)block->top * ERROR_LIMIT);
    EACH(i, VECTORS) {
        const ints error = (ints)(from_bfloat16(widen(errors[i])) / block->units[i]);
        const ints limited = minimum(error & MAGNITUDE, limit) | (error & ~MAGNITUDE);
        block->values[i] = (floats)((ints)(block->values[i] + (floats)limited) & block->present[i]);
    }
    const ints exact = (ints)((floats)largest(block->values) / LEVELS);
    block->top = (ints)from_bfloat16(to_bfloat16((floats)maximum(exact, (ints){0} + SMALLEST)));
}

INLINE void
store_rounded(uint8_t *packed, words *new_errors, const Block *block)
{
    const floats step = (floats)block->top;
    const floats inverse = 1 / step;
    naturals all = {0};
    EACH(i, VECTORS) {
        const floats shifted = block->values[i] * inverse + ROUNDER;
        all |= (naturals)(((ints)shifted + ZERO) & 15 & block->present[i]) << 4 * i;
        new_errors[i] = narrow(to_bfloat16((block->values[i] - (shifted - ROUNDER) * step) * block->units[i]));
    }
    store_block(packed, (ints)all, (uint16_t)(block->top[0] >> 16));
}

INLINE void
round_group(uint8_t *packed, words *new_errors, Block *group, const words *errors, size_t count)
{
    for (size_t b = 0; b < count; b++)
        if (group[b].top[0] < INFINITE)
            add_errors(group + b, errors + b * VECTORS);
    for (size_t b = 0; b < count; b++)
        if (group[b].top[0] < INFINITE)
            store_rounded(packed + b * BLOCK_BYTES, new_errors + b * VECTORS, group + b);
        else
            store_non_finite(packed + b * BLOCK_BYTES, new_errors + b * VECTORS, group + b);
}

INLINE void
prefetch_state(words *new_errors, const words *errors, const words *sizes, size_t at)
{
    EACH(i, 2) {
        __builtin_prefetch(sizes + at + 4 * i);
        __builtin_prefetch(errors + at + 4 * i);
        __builtin_prefetch(new_errors + at + 4 * i, 1);
    }
}

CLONES void
pack(uint8_t *packed, words *new_errors, const floats *values, const words *errors, const words *sizes, size_t blocks)
{
    for (size_t first = 0; first < blocks; first += GROUP) {
        const size_t count = blocks - first < GROUP ? blocks - first : GROUP;
        Block group[GROUP];
        for (size_t b = 0; b < count; b++) {
            const size_t at = (first + b) * VECTORS;
            EACH(i, 4) __builtin_prefetch(values + at + AHEAD + 2 * i);
            prefetch_state(new_errors, errors, sizes, at + AHEAD);
            EACH(i, VECTORS) {
                group[b].units[i] = units_of(sizes[at + i]);
                group[b].values[i] = values[at + i] / group[b].units[i];
                group[b].present[i] = ((ints)values[at + i] & MAGNITUDE) != 0;
            }
            group[b].top = largest(group[b].values);
        }
        round_group(packed + first * BLOCK_BYTES, new_errors + first * VECTORS, group, errors + first * VECTORS, count);
    }
}

CLONES void
add_up(uint8_t *packed, words *new_errors, const uint8_t *parts, const words *errors, const words *sizes, size_t blocks,
       size_t members, size_t stride, float factor)
{
    for (size_t first = 0; first < blocks; first += GROUP) {
        const size_t count = blocks - first < GROUP ? blocks - first : GROUP;
        Block group[GROUP];
        for (size_t b = 0; b < count; b++) {
            floats total[VECTORS] = {{0}};
            uint8_t any[BLOCK / 2] = {0};
            prefetch_state(new_errors, errors, sizes, (first + b) * VECTORS + AHEAD);
            for (size_t member = 0; member < members; member++) {
                const uint8_t *part = parts + member * stride + (first + b) * BLOCK_BYTES;
                const floats step = step_of(part) * factor;
                EACH(i, VECTORS) total[i] += values_of(codes_of(part, i), step);
                *(ints *)any |= *(const ints *)part;
            }
            EACH(i, VECTORS) {
                group[b].units[i] = units_of(sizes[(first + b) * VECTORS + i]);
                group[b].values[i] = total[i];
                group[b].present[i] = codes_of(any, i) != 0;
            }
            group[b].top = largest(total);
        }
        round_group(packed + first * BLOCK_BYTES, new_errors + first * VECTORS, group, errors + first * VECTORS, count);
    }
}

CLONES void
unpack(floats *restrict values, const uint8_t *restrict packed, const words *restrict sizes, size_t blocks)
{
    for (size_t b = 0; b < blocks; b++, values += VECTORS, packed += BLOCK_BYTES, sizes += VECTORS) {
        const floats step = step_of(packed);
        EACH(i, 4) __builtin_prefetch(values + AHEAD + 2 * i, 1);
        EACH(i, 2) __builtin_prefetch(sizes + AHEAD + 4 * i);
        EACH(i, VECTORS) values[i] = values_of(codes_of(packed, i), step) * units_of(sizes[i]);
    }
}

/* Sizes and their changes fit 16 bits, so a register holds twice as many of them as of the values. */
CLONES void
learn_sizes(int16_t *restrict sizes, const uint8_t *restrict packed, size_t blocks, int32_t growth)
{
    for (size_t first = 0; first < blocks; first += GROUP) {
        const size_t count = blocks - first < GROUP ? blocks - first : GROUP;
        int16_t codes[GROUP][BLOCK], means[GROUP];
        for (size_t b = 0; b < count; b++, packed += BLOCK_BYTES) {
            const ints all = *(const ints *)packed & ((ints)step_of(packed) < INFINITE);
            const words halves[] = {narrow(all), narrow(all >> 16)};
            EACH(i, VECTORS) ((words *)codes[b])[i] = (halves[i / 4] >> 4 * (i % 4)) & 15;
        }
        for (size_t b = 0; b < count; b++) {
            uint16_t squares = 0, present = 0;
            for (int i = 0; i < BLOCK; i++) {
                const int16_t level = codes[b][i] ? codes[b][i] - ZERO : 0;
                squares += (uint16_t)(level * level);
                present += codes[b][i] != 0;
            }
            means[b] = present ? (int16_t)((squares * growth + present / 2) / present) : 0;
        }
        for (size_t b = 0; b < count; b++, sizes += BLOCK) {
            EACH(i, 2) __builtin_prefetch(sizes + (AHEAD + 4 * i) * LANES, 1);
            const int16_t mean = means[b];
            for (int i = 0; i < BLOCK; i++) {
                const int16_t level = codes[b][i] - ZERO;
                const int16_t change = (int16_t)(level * level * (int16_t)growth - mean);
                const int16_t size = (int16_t)(sizes[i] + (codes[b][i] ? change : 0));
                sizes[i] = size < 0 ? 0 : size > MAX_SIZE ? MAX_SIZE : size;
            }
        }
    }
}

/* Return a number that changes with the bytes of a vector. The second sum of each lane notices their order. */
CLONES uint64_t
fingerprint(const uint8_t *bytes, size_t length)
{
    typedef uint64_t quads __attribute__((vector_size(32), aligned(1), may_alias));
    quads sums = {0}, ordered = {0};
    uint64_t result = 0;
    size_t at = 0;
    for (; at + sizeof(quads) <= length; at += sizeof(quads)) {
        const quads next = *(const quads *)(bytes + at);
        __builtin_prefetch(bytes + at + 2048);
        /* Without the shift, changes of two signs in the highest bit would cancel. */
        sums += next ^ next >> 29;
        ordered += sums;
    }
    EACH(i, 4) result = ((result + sums[i]) * ODD + ordered[i]) * ODD;
    for (; at < length; at++)
        result = (result + bytes[at]) * ODD;
    return result;
}
