/* The kernels of four_bits.py, which describes the format. Each makes one pass over memory.
 *
 * They use only operations that IEEE 754 defines exactly, so all processors and PyTorch's operators give the same bits.
 */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if !defined(__x86_64__) || !defined(__GNUC__) || defined(__clang__) || !defined(__gnu_linux__)
#define CLONES
#elif __GNUC__ >= 12
#define CLONES __attribute__((target_clones("arch=x86-64-v4", "avx2", "default")))
#else
#define CLONES __attribute__((target_clones("avx2", "default")))
#endif
#define INLINE static inline __attribute__((always_inline))
#define EACH(i, count) for (int i = 0; i < (count); i++)

#define BLOCK 64
#define HALF (BLOCK / 2)
#define BLOCK_BYTES (HALF + 2)
#define LEVELS 7
#define ZERO 8
#define MAX_SIZE (48 * 256)
#define ERROR_LIMIT 0.5f
#define MAGNITUDE 0x7fffffff
#define INFINITE 0x7f800000
#define SMALLEST 0x00800000
#define ONE 0x3f800000
#define ODD 0x9e3779b97f4a7c15
/* Adding this number rounds a small float to the nearest integer, which then stands in the low bits of the sum. */
#define ROUNDER 12582912.0f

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

INLINE float
from_bfloat16(uint16_t word)
{
    return float_of((int32_t)((uint32_t)word << 16));
}

INLINE uint16_t
to_bfloat16(float value)
{
    const uint32_t bits = (uint32_t)bits_of(value);
    return (uint16_t)((bits + 0x7fff + ((bits >> 16) & 1)) >> 16);
}

INLINE float
unit_of(int16_t size)
{
    return float_of(ONE + ((int32_t)size << 15));
}

/* Return the bits of the largest magnitude, which are at least INFINITE unless all values are finite. */
INLINE int32_t
largest(const float *restrict values)
{
    int32_t top = 0;
    EACH(i, BLOCK) {
        const int32_t magnitude = bits_of(values[i]) & MAGNITUDE;
        top = magnitude > top ? magnitude : top;
    }
    return top;
}

INLINE void
store_block(uint8_t *restrict packed, const int32_t *restrict codes, uint16_t step)
{
    EACH(i, HALF) packed[i] = (uint8_t)(codes[i] | codes[i + HALF] << 4);
    memcpy(packed + HALF, &step, sizeof step);
}

/* Read the codes of a block, and return its step. */
INLINE float
load_block(int32_t *restrict codes, const uint8_t *restrict packed)
{
    uint16_t step;
    EACH(i, HALF) {
        codes[i] = packed[i] & 15;
        codes[i + HALF] = packed[i] >> 4;
    }
    memcpy(&step, packed + HALF, sizeof step);
    return from_bfloat16(step);
}

INLINE float
value_of(int32_t code, float step)
{
    return float_of(bits_of((float)(code - ZERO) * step) & -(code != 0));
}

static void
store_non_finite(uint8_t *packed, uint16_t *new_errors, const float *values)
{
    int32_t codes[BLOCK];
    EACH(i, BLOCK) {
        const int32_t magnitude = bits_of(values[i]) & MAGNITUDE;
        const int32_t infinity = values[i] > 0 ? ZERO + LEVELS : ZERO - LEVELS;
        codes[i] = magnitude < INFINITE ? 0 : magnitude == INFINITE ? infinity : ZERO;
        new_errors[i] = 0;
    }
    store_block(packed, codes, INFINITE >> 16);
}

/* Round values that are given in their units. `present` is -1 for those that have a gradient, and 0 for the others. */
INLINE void
round_block(uint8_t *restrict packed, uint16_t *restrict new_errors, const float *restrict values,
            const int32_t *restrict present, const uint16_t *restrict errors, const int16_t *restrict sizes)
{
    float wanted[BLOCK];
    int32_t codes[BLOCK];
    const int32_t top = largest(values);
    if (top >= INFINITE) {
        store_non_finite(packed, new_errors, values);
        return;
    }
    const float limit = float_of(top) * ERROR_LIMIT;
    EACH(i, BLOCK) {
        float error = from_bfloat16(errors[i]) / unit_of(sizes[i]);
        error = error < limit ? error : limit;
        error = error > -limit ? error : -limit;
        wanted[i] = float_of(bits_of(values[i] + error) & present[i]);
    }
    const float exact = float_of(largest(wanted)) / LEVELS;
    const uint16_t word = to_bfloat16(bits_of(exact) < SMALLEST ? float_of(SMALLEST) : exact);
    const float step = from_bfloat16(word);
    const float inverse = 1 / step;
    EACH(i, BLOCK) {
        const float shifted = wanted[i] * inverse + ROUNDER;
        codes[i] = (bits_of(shifted) + ZERO) & 15 & present[i];
        new_errors[i] = to_bfloat16((wanted[i] - (shifted - ROUNDER) * step) * unit_of(sizes[i]));
    }
    store_block(packed, codes, word);
}

CLONES void
pack(uint8_t *packed, uint16_t *new_errors, const float *values, const uint16_t *errors, const int16_t *sizes,
     size_t blocks)
{
    for (size_t block = 0; block < blocks; block++) {
        const size_t at = block * BLOCK;
        float scaled[BLOCK];
        int32_t present[BLOCK];
        EACH(i, BLOCK) {
            scaled[i] = values[at + i] / unit_of(sizes[at + i]);
            present[i] = -((bits_of(values[at + i]) & MAGNITUDE) != 0);
        }
        round_block(packed + block * BLOCK_BYTES, new_errors + at, scaled, present, errors + at, sizes + at);
    }
}

CLONES void
add_up(uint8_t *packed, uint16_t *new_errors, const uint8_t *parts, const uint16_t *errors, const int16_t *sizes,
       size_t blocks, size_t count, float factor)
{
    for (size_t block = 0; block < blocks; block++) {
        const size_t at = block * BLOCK;
        float total[BLOCK] = {0};
        int32_t present[BLOCK] = {0};
        for (size_t part = 0; part < count; part++) {
            int32_t codes[BLOCK];
            const float step = load_block(codes, parts + (part * blocks + block) * BLOCK_BYTES) * factor;
            EACH(i, BLOCK) {
                total[i] += value_of(codes[i], step);
                present[i] |= -(codes[i] != 0);
            }
        }
        round_block(packed + block * BLOCK_BYTES, new_errors + at, total, present, errors + at, sizes + at);
    }
}

CLONES void
unpack(float *restrict values, const uint8_t *restrict packed, const int16_t *restrict sizes, size_t blocks)
{
    for (size_t block = 0; block < blocks; block++) {
        const size_t at = block * BLOCK;
        int32_t codes[BLOCK];
        const float step = load_block(codes, packed + block * BLOCK_BYTES);
        EACH(i, BLOCK) values[at + i] = value_of(codes[i], step) * unit_of(sizes[at + i]);
    }
}

CLONES void
learn_sizes(int16_t *restrict sizes, const uint8_t *restrict packed, size_t blocks, int16_t growth)
{
    for (size_t block = 0; block < blocks; block++, sizes += BLOCK) {
        int32_t codes[BLOCK];
        int16_t changes[BLOCK], present[BLOCK], total = 0, count = 0;
        if (bits_of(load_block(codes, packed + block * BLOCK_BYTES)) >= INFINITE)
            continue;
        EACH(i, BLOCK) {
            const int16_t level = (int16_t)(codes[i] - ZERO);
            present[i] = (int16_t)-(codes[i] != 0);
            changes[i] = (int16_t)(growth * level * level) & present[i];
            total += changes[i];
            count -= present[i];
        }
        const int16_t mean = (int16_t)(count ? (total + count / 2) / count : 0);
        EACH(i, BLOCK) {
            const int16_t size = (int16_t)(sizes[i] + ((changes[i] - mean) & present[i]));
            sizes[i] = size < 0 ? 0 : size > MAX_SIZE ? MAX_SIZE : size;
        }
    }
}

/* Return a number that changes with the bytes of a vector. The second sum of each lane notices their order. */
CLONES uint64_t
fingerprint(const uint8_t *bytes, size_t length)
{
    typedef uint64_t words __attribute__((vector_size(32), aligned(1), may_alias));
    words sums = {0}, ordered = {0};
    uint64_t result = 0;
    size_t at = 0;
    for (; at + sizeof(words) <= length; at += sizeof(words)) {
        const words next = *(const words *)(bytes + at);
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
