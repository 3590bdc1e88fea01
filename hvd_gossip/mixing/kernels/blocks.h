/* Arithmetic on blocks of 64 floats, which squares.c and differences.c pack into a few bits.
 *
 * The vector types are an extension of GCC and Clang, which compile them for any processor. Sums have a fixed order, so
 * that all processors and PyTorch's operators give the same bits.
 */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__gnu_linux__)
#define CLONES __attribute__((target_clones("avx2", "default")))
#else
#define CLONES
#endif
#define INLINE static inline __attribute__((always_inline))
#define UNROLLED _Pragma("GCC unroll 8")
#ifdef __clang__
#define SHUFFLE(vector, ...) __builtin_shufflevector(vector, vector, __VA_ARGS__)
#else
#define SHUFFLE(vector, ...) __builtin_shuffle(vector, (ints){__VA_ARGS__})
#endif
/* This warning is about passing vectors between functions, and all such functions are inlined. */
#pragma GCC diagnostic ignored "-Wpsabi"

#define BLOCK 64
#define LANES 8
#define VECTORS (BLOCK / LANES)
#define BLOCK_BYTES(bits) (BLOCK * (bits) / 8 + 2)
#define INFINITE 0x7f800000

typedef float floats __attribute__((vector_size(4 * LANES), aligned(4), may_alias));
typedef int32_t ints __attribute__((vector_size(4 * LANES), aligned(1), may_alias));

#define BYTE_POSITIONS ((ints){0, 8, 16, 24, 0, 8, 16, 24})

INLINE int32_t
bits_of(float value)
{
    return ((ints)(floats){value})[0];
}

INLINE float
float_of(int32_t bits)
{
    return ((floats)(ints){bits})[0];
}

/* Read a block, of which only so many values may exist; the others are zeros. */
INLINE void
load_block(floats *restrict block, const float *restrict values, size_t length)
{
    float padded[BLOCK];
    if (length < BLOCK) {
        memset(padded, 0, sizeof padded);
        memcpy(padded, values, length * sizeof(float));
        values = padded;
    }
    UNROLLED for (int i = 0; i < VECTORS; i++)
        block[i] = ((const floats *)values)[i];
}

INLINE void
store_block(float *restrict values, const floats *restrict block, size_t length)
{
    float padded[BLOCK];
    float *out = length < BLOCK ? padded : values;
    UNROLLED for (int i = 0; i < VECTORS; i++)
        ((floats *)out)[i] = block[i];
    if (length < BLOCK)
        memcpy(values, padded, length * sizeof(float));
}

INLINE void
add_to_block(float *restrict values, const floats *restrict terms, size_t length)
{
    floats sum[VECTORS];
    load_block(sum, values, length);
    UNROLLED for (int i = 0; i < VECTORS; i++)
        sum[i] += terms[i];
    store_block(values, sum, length);
}

INLINE ints
smaller(ints a, ints b)
{
    const ints is_larger = a > b;
    return (b & is_larger) | (a & ~is_larger);
}

INLINE ints
larger(ints a, ints b)
{
    const ints is_larger = a > b;
    return (a & is_larger) | (b & ~is_larger);
}

/* The bits of a positive float grow with its logarithm, so magnitudes can be compared as integers. */
INLINE ints
magnitude_bits(floats values)
{
    return (ints)values & INT32_MAX;
}

INLINE int32_t
largest_magnitude_bits(const floats *block)
{
    ints lanes = magnitude_bits(block[0]);
    UNROLLED for (int i = 1; i < VECTORS; i++)
        lanes = larger(lanes, magnitude_bits(block[i]));
    lanes = larger(lanes, SHUFFLE(lanes, 4, 5, 6, 7, 0, 1, 2, 3));
    lanes = larger(lanes, SHUFFLE(lanes, 2, 3, 0, 1, 6, 7, 4, 5));
    return larger(lanes, SHUFFLE(lanes, 1, 0, 3, 2, 5, 4, 7, 6))[0];
}

INLINE float
sum_of(const floats *block)
{
    const floats even = (block[0] + block[2]) + (block[4] + block[6]);
    const floats odd = (block[1] + block[3]) + (block[5] + block[7]);
    floats lanes = even + odd;
    lanes += SHUFFLE(lanes, 4, 5, 6, 7, 0, 1, 2, 3);
    lanes += SHUFFLE(lanes, 2, 3, 0, 1, 6, 7, 4, 5);
    return lanes[0] + lanes[1];
}

/* Store the scale of a packed block as bfloat16. A scale that is negative or not finite becomes zero. */
INLINE void
store_scale(uint8_t *out, float scale, const int bits)
{
    const uint32_t exact = bits_of(scale);
    const uint16_t rounded = exact < INFINITE - 0x8000 ? (uint16_t)((exact + 0x8000) >> 16) : 0;
    memcpy(out + bits * LANES, &rounded, sizeof rounded);
}

INLINE float
load_scale(const uint8_t *packed, const int bits)
{
    uint16_t rounded;
    memcpy(&rounded, packed + bits * LANES, sizeof rounded);
    return float_of((int32_t)rounded << 16);
}

/* Store a part of each code in `8 width` bytes. Byte i holds those of the codes i, i + 8 width, and so on. */
INLINE void
store_plane(uint8_t *restrict out, const ints *codes, const int width, const int lowest)
{
    ints bytes[VECTORS] = {0};
    UNROLLED for (int i = 0; i < VECTORS; i++)
        bytes[i % width] |= (codes[i] >> lowest & ((1 << width) - 1)) << i / width * width;
    UNROLLED for (int i = 0; i < width; i++) {
        ints words = bytes[i] << BYTE_POSITIONS;
        words |= SHUFFLE(words, 2, 3, 0, 1, 6, 7, 4, 5);
        words |= SHUFFLE(words, 1, 0, 3, 2, 5, 4, 7, 6);
        words = SHUFFLE(words, 0, 4, 0, 4, 0, 4, 0, 4);
        memcpy(out + i * LANES, &words, LANES);
    }
}

INLINE ints
load_plane(const uint8_t *packed, int i, const int width)
{
    typedef int64_t longs __attribute__((vector_size(4 * LANES)));
    int64_t bytes;
    memcpy(&bytes, packed + i % width * LANES, sizeof bytes);
    const ints words = SHUFFLE((ints)(bytes + (longs){0}), 0, 0, 0, 0, 5, 5, 5, 5);
    return words >> (BYTE_POSITIONS + i / width * width) & ((1 << width) - 1);
}

/* Codes are cut into parts of 8, 4, 2 and 1 bits, which divide a byte. */
INLINE void
store_codes(uint8_t *restrict out, const ints *codes, const int bits)
{
    UNROLLED for (int width = 8; width; width /= 2)
        if (bits & width) {
            store_plane(out, codes, width, bits % width);
            out += width * LANES;
        }
}

/* Return vector i of the codes of a packed block. */
INLINE ints
load_codes(const uint8_t *packed, int i, const int bits)
{
    ints codes = {0};
    UNROLLED for (int width = 8; width; width /= 2)
        if (bits & width) {
            codes |= load_plane(packed, i, width) << bits % width;
            packed += width * LANES;
        }
    return codes;
}
