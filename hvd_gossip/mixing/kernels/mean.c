/* Averages of several vectors in one pass over memory; compiled_mean.py calls them. */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* A block of every vector of a node fits into the nearest caches. */
#define BLOCK_BYTES 2048
#define FLOATS (BLOCK_BYTES / sizeof(float))

/* The quickest version for the processor it runs on, with the same results on all (no fused multiply-add). */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__gnu_linux__)
#define CLONES __attribute__((target_clones("avx512f", "avx2", "default")))
#else
#define CLONES
#endif
#define INLINE static inline __attribute__((always_inline))
/* Equal terms stay as they are even if they are infinite, as masked logits are. */
#define MINUS(a, b) ((a) == (b) ? 0 : (a) - (b))

/* Define a function that computes all rows, block by block. Where the outs are the terms of other rows, the results of
   a block wait in `space`, which stays in cache; otherwise that is NULL. */
#define ROWS(name, STORED, BLOCK, ROW_OF_BLOCK)                                                                        \
    CLONES void name(STORED *const *outs, void *const *terms, const double *numbers, const int64_t *starts,           \
                     size_t rows, size_t length, STORED *space)                                                        \
    {                                                                                                                  \
        for (size_t begin = 0; begin < length; begin += BLOCK) {                                                       \
            const size_t count = length - begin < BLOCK ? length - begin : BLOCK, waiting = space ? rows - 1 : 0;     \
            for (size_t row = 0; row < rows; row++)                                                                    \
                ROW_OF_BLOCK(row < waiting ? space + row * BLOCK : outs[row] + begin, terms + starts[row],             \
                             numbers + starts[row], (size_t)(starts[row + 1] - starts[row]), begin, count);           \
            for (size_t row = 0; row < waiting; row++)                                                                 \
                for (size_t i = 0; i < count; i++)                                                                     \
                    outs[row][begin + i] = space[row * BLOCK + i];                                                     \
        }                                                                                                              \
    }

#define REAL float
#define MEAN_OF_BLOCK mean_of_block_float32
#include "mean.h"
ROWS(means_float32, float, FLOATS, mean_of_block_float32)

#define REAL double
#define MEAN_OF_BLOCK mean_of_block_float64
#include "mean.h"
ROWS(means_float64, double, BLOCK_BYTES / sizeof(double), mean_of_block_float64)

/* Conversions by integers and without branches: compilers do not vectorize their own. They round as `round_to` does. */

INLINE uint32_t
bits_of(float value)
{
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINE float
float_of(uint32_t bits)
{
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

#define SIGN 0x80000000u
#define INFINITE 0x7f800000
/* The exponents of float32 and float16 differ by this bias. */
#define REBIAS (112 << 23)

INLINE uint32_t
narrow_bfloat16(float value)
{
    const uint32_t bits = bits_of(value);
    return value != value ? 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

INLINE float
widen_bfloat16(uint32_t bits)
{
    return float_of(bits << 16);
}

INLINE uint32_t
narrow_float16(float value)
{
    const int32_t size = (int32_t)(bits_of(value) & ~SIGN);
    const int32_t normal = (size - REBIAS + 0xfff + (size >> 13 & 1)) >> 13;
    /* The last bit of 0.5 is worth as much as that of a subnormal float16, so the addition rounds. */
    const int32_t subnormal = (int32_t)(bits_of(float_of((uint32_t)size) + 0.5f) - bits_of(0.5f));
    const int32_t finite = size < REBIAS + (1 << 23) ? subnormal : normal < 0x7bff ? normal : 0x7bff;
    return (bits_of(value) & SIGN) >> 16 | (uint32_t)(size < INFINITE ? finite : size == INFINITE ? 0x7c00 : 0x7e00);
}

INLINE float
widen_float16(uint32_t bits)
{
    const int32_t size = (int32_t)(bits & 0x7fff);
    const uint32_t subnormal = bits_of((float)size * 0x1p-24f);
    const uint32_t other = (uint32_t)(size << 13) + (size < 0x7c00 ? REBIAS : 2 * REBIAS);
    return float_of((bits & 0x8000) << 16 | (size < 0x400 ? subnormal : other));
}

#define OF_TYPE(name) name##_bfloat16
#include "sixteen_bits.h"

#define OF_TYPE(name) name##_float16
#include "sixteen_bits.h"

#include "windows.h"
