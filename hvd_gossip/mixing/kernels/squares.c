/* Packing of squared gradients; packed_squares.py describes the format and calls these functions. */

#include "blocks.h"

#define BITS 2
#define SHIFT 3
#define LAST_CODE ((1 << BITS) - 1)
#define CODE_BYTES (BLOCK * BITS / 8)
#define BLOCK_BYTES (CODE_BYTES + 2)
#define MANTISSA 23
#define ONE 0x3f800000

INLINE floats
levels_of(ints codes)
{
    return (floats)(ONE - (codes * SHIFT << MANTISSA));
}

INLINE void
pack_block(uint8_t *restrict out, const floats *block)
{
    const int32_t largest = largest_magnitude_bits(block);
    ints codes[VECTORS] = {0};
    floats levels[VECTORS];
    for (int i = 0; i < VECTORS; i++) {
        const ints half_octaves = (largest - magnitude_bits(block[i])) >> (MANTISSA - 1);
        /* A true comparison of vectors gives -1. */
        for (int level = 0; level < LAST_CODE; level++)
            codes[i] -= half_octaves > (2 * level + 1) * SHIFT - 1;
        levels[i] = levels_of(codes[i]);
    }
    store_codes(out, codes, BITS);
    store_scale(out + CODE_BYTES, sum_of(block) / sum_of(levels));
}

INLINE void
add_block(floats *restrict out, const uint8_t *restrict packed, float weight)
{
    const float scale = load_scale(packed + CODE_BYTES) * weight;
    for (int i = 0; i < VECTORS; i++)
        out[i] += scale * levels_of(load_codes(packed, i, BITS));
}

CLONES void
pack_squares(uint8_t *out, const float *values, size_t length)
{
    for (size_t begin = 0; begin < length; begin += BLOCK, out += BLOCK_BYTES) {
        floats squares[VECTORS];
        load_block(squares, values + begin, length - begin);
        for (int i = 0; i < VECTORS; i++)
            squares[i] *= squares[i];
        pack_block(out, squares);
    }
}

/* block <- max(unpacked, margin block^2, floor) - block^2; without `packed`, the first term is zero. */
INLINE void
subtract_block(floats *restrict block, const uint8_t *restrict packed, float margin, float floor)
{
    floats squares[VECTORS] = {0};
    if (packed)
        add_block(squares, packed, 1.0f);
    for (int i = 0; i < VECTORS; i++) {
        const floats own = block[i] * block[i];
        const ints least = larger((ints)(margin * own), (ints)(floor + (floats){0}));
        block[i] = (floats)larger((ints)squares[i], least) - own;
    }
}

CLONES void
subtract_from_squares(floats *values, const uint8_t *packed, size_t blocks, float margin, float floor)
{
    for (size_t block = 0; block < blocks; block++)
        subtract_block(values + block * VECTORS, packed + block * BLOCK_BYTES, margin, floor);
}

/* Add a multiple of what `subtract_from_squares` would give. Missing values or squares count as zeros. */
CLONES void
add_difference(float *total, const float *values, const uint8_t *packed, size_t length, float weight, float margin,
               float floor)
{
    for (size_t begin = 0; begin < length; begin += BLOCK) {
        floats difference[VECTORS] = {0}, sum[VECTORS];
        if (values)
            load_block(difference, values + begin, length - begin);
        subtract_block(difference, packed ? packed + begin / BLOCK * BLOCK_BYTES : NULL, margin, floor);
        load_block(sum, total + begin, length - begin);
        for (int i = 0; i < VECTORS; i++)
            sum[i] += weight * difference[i];
        store_block(total + begin, sum, length - begin);
    }
}

/* momentum += factor sqrt(squares) (before - after) */
CLONES void
correct_momentum(float *restrict momentum, const float *restrict before, const float *restrict after,
                 const float *restrict squares, size_t length, float factor)
{
    for (size_t i = 0; i < length; i++)
        momentum[i] += factor * (before[i] - after[i]) * __builtin_sqrtf(squares[i]);
}

/* Pack the weighted sum of the rows of a matrix, each of which has so many blocks. */
CLONES void
sum_squares(uint8_t *out, const uint8_t *rows, size_t count, size_t blocks, float weight)
{
    for (size_t block = 0; block < blocks; block++) {
        floats total[VECTORS] = {0};
        for (size_t row = 0; row < count; row++)
            add_block(total, rows + (row * blocks + block) * BLOCK_BYTES, weight);
        pack_block(out + block * BLOCK_BYTES, total);
    }
}
