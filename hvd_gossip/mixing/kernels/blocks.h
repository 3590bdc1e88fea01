/* Arithmetic on blocks of 64 values, and the segments of segments.py.
 *
 * The vector types are an extension of GCC and Clang, which compile them for any processor.
 */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if defined(LANES) || !defined(__x86_64__) || !defined(__GNUC__) || defined(__clang__) || !defined(__gnu_linux__)
#define CLONES
#elif __GNUC__ >= 12
#define CLONES __attribute__((target_clones("arch=x86-64-v4", "avx2", "default")))
#else
#define CLONES __attribute__((target_clones("avx2", "default")))
#endif
#define INLINE static inline __attribute__((always_inline))
#define EACH(i, count) _Pragma("GCC unroll 8") for (int i = 0; i < (count); i++)
/* This warning is about passing vectors between functions, and all such functions are inlined. */
#pragma GCC diagnostic ignored "-Wpsabi"

#define BLOCK 64
#ifndef LANES
#define LANES 8
#define EACH_LANE(f) f(0), f(1), f(2), f(3), f(4), f(5), f(6), f(7)
#endif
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
    } tensors[8];
} Segment;

/* The address of one row of a segment's tensor. */
#define ROW(type, segment, index, row) \
    ((type *)((segment)->tensors[index].data + (row) * (segment)->tensors[index].stride))

#define EACH_ROW(segment, row) \
    for (const Segment *segment = segments; segment < segments + count; segment++) \
        for (int64_t row = 0; row < segment->rows; row++)

#define ALL(number) ((ints){0} + (number))
#define LANE_NUMBERS ((ints){EACH_LANE()})

INLINE floats
to_floats(ints numbers)
{
    return __builtin_convertvector(numbers, floats);
}

INLINE ints
to_ints(floats numbers)
{
    return __builtin_convertvector(numbers, ints);
}

INLINE ints
pick(ints is_true, ints first, ints second)
{
    return (first & is_true) | (second & ~is_true);
}

/* Return `table[indices]`. */
INLINE ints
look_up(ints table, ints indices)
{
#ifdef __clang__
#define ENTRY(lane) table[indices[lane] % LANES]
    return (ints){EACH_LANE(ENTRY)};
#else
    return __builtin_shuffle(table, indices);
#endif
}

/* Exchange the lanes that are so far apart. */
INLINE ints
swap(ints lanes, int distance)
{
    return look_up(lanes, LANE_NUMBERS ^ distance);
}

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

INLINE floats
square_root(floats values)
{
    float result[LANES];
    for (int i = 0; i < LANES; i++)
        result[i] = __builtin_sqrtf(values[i]);
    return *(floats *)result;
}

INLINE ints
widen(words narrow)
{
#define NARROW(lane) narrow[lane]
    return (ints){EACH_LANE(NARROW)};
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
    EACH(i, __builtin_ctz(LANES)) lanes = maximum(lanes, swap(lanes, 1 << i));
    return lanes;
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
    EACH(i, __builtin_ctz(LANES)) lanes += swap(lanes, 1 << i);
    return lanes;
}

INLINE ints
add(ints a, ints b)
{
    return a + b;
}

/* Return the maximum or the sum of each of up to LANES vectors in one lane. The vectors are overwritten. */
INLINE ints
reduce_each(ints *vectors, int count, ints (*combine)(ints, ints))
{
    for (int j = count; j < LANES; j++)
        vectors[j] = ALL(0);
    EACH(i, __builtin_ctz(LANES)) {
        const ints is_second = -(LANE_NUMBERS >> i & 1);
        EACH(j, LANES / 2 >> i) {
            const ints first = vectors[2 * j], second = vectors[2 * j + 1];
            vectors[j] = combine(pick(is_second, second, first), swap(pick(is_second, first, second), 1 << i));
        }
    }
    return vectors[0];
}

/* Return the first of two vectors in the lanes where a comparison is true, and the second in the others. */
INLINE floats
choose(ints is_true, floats first, floats second)
{
    return (floats)(((ints)first & is_true) | ((ints)second & ~is_true));
}

/* These two return the second float if either is NaN. */
#ifndef smaller
#define smaller(a, b) choose((a) < (b), a, b)
#define larger(a, b) choose((a) > (b), a, b)
#endif

/* Ask for the cache lines of a later block, given how many a block has. The processor's own prefetching stops at the end
 * of each page, and so lets long kernels wait for memory. An address behind the end of a tensor is ignored. */
INLINE void
prefetch(const void *block, int lines)
{
    EACH(i, lines) __builtin_prefetch((const void *)((uintptr_t)block + 64 * (6 * lines + i)));
}

/* Read a block, of which only so many values may exist; the others are zeros. */
INLINE void
load_values(floats *restrict block, const float *restrict values, int64_t length)
{
    float padded[BLOCK];
    prefetch(values, 4);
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
