/* Packing of squared gradients; packed_squares.py describes the format and calls these functions. */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define BLOCK 64
#define LANES 16

#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__gnu_linux__)
#define CLONES __attribute__((target_clones("avx512f", "avx2", "default")))
#else
#define CLONES
#endif
#define INLINE static inline __attribute__((always_inline))

#define BITS 2
#define SHIFT 3
#define LAST_CODE ((1 << BITS) - 1)
#define CODE_BYTES (BLOCK * BITS / 8)
#define BLOCK_BYTES (CODE_BYTES + 2)
#define MANTISSA 23
#define ONE 0x3f800000
#define INFINITE 0x7f800000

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

/* The order of the additions is fixed, so that all processors give the same result. */
INLINE float
sum_of(const float *values)
{
    float lanes[LANES];
    for (int i = 0; i < LANES; i++)
        lanes[i] = (values[i] + values[i + LANES]) + (values[i + 2 * LANES] + values[i + 3 * LANES]);
    for (int i = 0; i < 8; i++)
        lanes[i] += lanes[i + 8];
    for (int i = 0; i < 4; i++)
        lanes[i] += lanes[i + 4];
    return (lanes[0] + lanes[2]) + (lanes[1] + lanes[3]);
}

INLINE void
pack_block(uint8_t *restrict out, const float *restrict values)
{
    int32_t largest = 0, codes[BLOCK];
    float levels[BLOCK];
    /* The bits of a positive float grow with its logarithm. */
    for (int i = 0; i < BLOCK; i++) {
        const int32_t bits = bits_of(values[i]) & INT32_MAX;
        largest = bits > largest ? bits : largest;
    }
    for (int i = 0; i < BLOCK; i++) {
        const int32_t half_octaves = (largest - (bits_of(values[i]) & INT32_MAX)) >> (MANTISSA - 1);
        int32_t code = 0;
        for (int level = 0; level < LAST_CODE; level++)
            code += half_octaves >= (2 * level + 1) * SHIFT;
        codes[i] = code;
        levels[i] = float_of(ONE - (code * SHIFT << MANTISSA));
    }
    for (int i = 0; i < CODE_BYTES; i++) {
        int32_t byte = 0;
        for (int part = 0; part < 8 / BITS; part++)
            byte |= codes[part * CODE_BYTES + i] << part * BITS;
        out[i] = (uint8_t)byte;
    }
    const uint32_t exact = (uint32_t)bits_of(sum_of(values) / sum_of(levels));
    const uint16_t scale = exact < INFINITE - 0x8000 ? (uint16_t)((exact + 0x8000) >> 16) : 0;
    memcpy(out + CODE_BYTES, &scale, sizeof scale);
}

INLINE void
add_block(float *restrict out, const uint8_t *restrict packed, float weight)
{
    uint16_t bits;
    memcpy(&bits, packed + CODE_BYTES, sizeof bits);
    const float scale = float_of((int32_t)bits << 16) * weight;
    for (int part = 0; part < 8 / BITS; part++)
        for (int i = 0; i < CODE_BYTES; i++) {
            const int32_t code = packed[i] >> part * BITS & LAST_CODE;
            out[part * CODE_BYTES + i] += scale * float_of(ONE - (code * SHIFT << MANTISSA));
        }
}

CLONES void
pack_squares(uint8_t *out, const float *values, size_t blocks)
{
    for (size_t block = 0; block < blocks; block++, values += BLOCK) {
        float squares[BLOCK];
        for (int i = 0; i < BLOCK; i++)
            squares[i] = values[i] * values[i];
        pack_block(out + block * BLOCK_BYTES, squares);
    }
}

/* values <- max(unpacked, margin values^2, floor) - values^2 */
CLONES void
subtract_from_squares(float *values, const uint8_t *packed, size_t blocks, float margin, float floor)
{
    for (size_t block = 0; block < blocks; block++, values += BLOCK) {
        float squares[BLOCK] = {0};
        add_block(squares, packed + block * BLOCK_BYTES, 1.0f);
        for (int i = 0; i < BLOCK; i++) {
            const float own = values[i] * values[i];
            const float least = margin * own > floor ? margin * own : floor;
            values[i] = (squares[i] > least ? squares[i] : least) - own;
        }
    }
}

/* Pack the weighted sum of the rows of a matrix, each of which has so many blocks. */
CLONES void
sum_squares(uint8_t *out, const uint8_t *rows, size_t count, size_t blocks, float weight)
{
    for (size_t block = 0; block < blocks; block++) {
        float total[BLOCK] = {0};
        for (size_t row = 0; row < count; row++)
            add_block(total, rows + (row * blocks + block) * BLOCK_BYTES, weight);
        pack_block(out + block * BLOCK_BYTES, total);
    }
}
