/* Arithmetic on blocks of 64 values, and the segments of segments.py.
 *
 * The vector types are an extension of GCC and Clang, which compile them for any processor.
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
#define EACH(i, count) _Pragma("GCC unroll 8") for (int i = 0; i < (count); i++)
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
#define MAGNITUDE 0x7fffffff
#define INFINITE 0x7f800000
#define ONE 0x3f800000
/* Adding this number rounds a small float to the nearest integer, which then stands in the low bits of the sum. */
#define ROUNDER 12582912.0f

typedef float floats __attribute__((vector_size(4 * LANES), aligned(4), may_alias));
typedef int32_t ints __attribute__((vector_size(4 * LANES), aligned(1), may_alias));
typedef uint32_t naturals __attribute__((vector_size(4 * LANES)));
typedef uint16_t words __attribute__((vector_size(2 * LANES), aligned(2), may_alias));

typedef struct {
    int64_t length, rows, first_tile;
    double factor;
    struct {
        char *data;
        int64_t stride;
    } tensors[6];
} Segment;

/* The address of one row of a segment's tensor. */
#define ROW(type, segment, index, row) \
    ((type *)((segment)->tensors[index].data + (row) * (segment)->tensors[index].stride))

/* Compilers turn these loops into single instructions. */
INLINE ints
maximum(ints a, ints b)
{
    int32_t result[LANES];
    for (int i = 0; i < LANES; i++)
        result[i] = a[i] > b[i] ? a[i] : b[i];
    return *(ints *)result;
}

INLINE ints
minimum(ints a, ints b)
{
    int32_t result[LANES];
    for (int i = 0; i < LANES; i++)
        result[i] = a[i] < b[i] ? a[i] : b[i];
    return *(ints *)result;
}

INLINE ints
widen(words narrow)
{
    return (ints){narrow[0], narrow[1], narrow[2], narrow[3], narrow[4], narrow[5], narrow[6], narrow[7]};
}

INLINE words
narrow(ints wide)
{
    return __builtin_convertvector(wide, words);
}

/* Return the bits of the nearest bfloat16 in the low half of each lane. */
INLINE ints
to_bfloat16(floats values)
{
    const naturals bits = (naturals)values;
    return (ints)((bits + 0x7fff + ((bits >> 16) & 1)) >> 16);
}

INLINE floats
from_bfloat16(ints bits)
{
    return (floats)((naturals)bits << 16);
}

INLINE ints
largest_of(ints lanes)
{
    lanes = maximum(lanes, SHUFFLE(lanes, 4, 5, 6, 7, 0, 1, 2, 3));
    lanes = maximum(lanes, SHUFFLE(lanes, 2, 3, 0, 1, 6, 7, 4, 5));
    return maximum(lanes, SHUFFLE(lanes, 1, 0, 3, 2, 5, 4, 7, 6));
}

/* Return the bits of the largest magnitude in all lanes. They are at least INFINITE unless all values are finite. */
INLINE ints
largest(const floats *values)
{
    ints top = {0};
    EACH(i, VECTORS) top = maximum(top, (ints)values[i] & MAGNITUDE);
    return largest_of(top);
}

INLINE ints
sum_of(ints lanes)
{
    lanes += SHUFFLE(lanes, 4, 5, 6, 7, 0, 1, 2, 3);
    lanes += SHUFFLE(lanes, 2, 3, 0, 1, 6, 7, 4, 5);
    return lanes + SHUFFLE(lanes, 1, 0, 3, 2, 5, 4, 7, 6);
}

/* Return the first of two vectors in the lanes where a comparison is true, and the second in the others. */
INLINE floats
choose(ints is_true, floats first, floats second)
{
    return (floats)(((ints)first & is_true) | ((ints)second & ~is_true));
}

/* Read a block, of which only so many values may exist; the others are zeros. */
INLINE void
load_values(floats *restrict block, const float *restrict values, int64_t length)
{
    float padded[BLOCK];
    if (length < BLOCK) {
        memset(padded, 0, sizeof padded);
        memcpy(padded, values, length * sizeof(float));
        values = padded;
    }
    EACH(i, VECTORS) block[i] = ((const floats *)values)[i];
}

INLINE void
store_values(float *restrict values, const floats *restrict block, int64_t length)
{
    float padded[BLOCK];
    float *out = length < BLOCK ? padded : values;
    EACH(i, VECTORS) ((floats *)out)[i] = block[i];
    if (length < BLOCK)
        memcpy(values, padded, length * sizeof(float));
}
