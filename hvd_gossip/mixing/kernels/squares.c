/* Packing of squared gradients; packed_squares.py describes the format and calls these functions. */

#include "blocks.h"

#define MANTISSA 23
#define ONE 0x3f800000
#define SHIFT 3
#define SHIFT_BITS 4
#define MAX_SHIFT ((1 << SHIFT_BITS) - 1)
#define DROPPED_BITS (15 + SHIFT_BITS)

INLINE floats
levels_of(ints codes, int32_t shift)
{
    return (floats)(ONE - (codes * shift << MANTISSA));
}

INLINE void
pack_two_bits(uint8_t *restrict out, const floats *block)
{
    const int32_t largest = largest_magnitude_bits(block);
    ints codes[VECTORS] = {0};
    floats levels[VECTORS];
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        const ints half_octaves = (largest - magnitude_bits(block[i])) >> (MANTISSA - 1);
        /* A true comparison of vectors gives -1. */
        for (int level = 0; level < 3; level++)
            codes[i] -= half_octaves > (2 * level + 1) * SHIFT - 1;
        levels[i] = levels_of(codes[i], SHIFT);
    }
    store_codes(out, codes, 2);
    store_scale(out, sum_of(block) / sum_of(levels), 2);
}

INLINE void
pack_one_bit(uint8_t *restrict out, const floats *block)
{
    const float total = sum_of(block);
    ints codes[VECTORS];
    floats small[VECTORS], ones[VECTORS];
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        const ints is_small = block[i] < total / BLOCK;
        codes[i] = -is_small;
        small[i] = (floats)((ints)block[i] & is_small);
        ones[i] = (floats)(ONE & is_small);
    }
    const float count = sum_of(ones), small_total = sum_of(small);
    const int32_t upper = bits_of((total - small_total) * count) & INT32_MAX;
    const int32_t lower = bits_of(small_total * (BLOCK - count)) & INT32_MAX;
    const int32_t octaves = (((upper - lower) >> (MANTISSA - 1)) + 1) >> 1;
    const int32_t shift = octaves < 0 ? 0 : octaves > MAX_SHIFT ? MAX_SHIFT : octaves;
    const uint32_t exact = bits_of(total / (BLOCK - count + count * float_of(ONE - (shift << MANTISSA))));
    const uint32_t rounded = (exact + (1 << (DROPPED_BITS - 1))) >> DROPPED_BITS;
    const uint16_t word = exact < INFINITE - (1 << DROPPED_BITS) ? rounded << SHIFT_BITS | shift : 0;
    store_codes(out, codes, 1);
    memcpy(out + LANES, &word, sizeof word);
}

INLINE void
pack_block(uint8_t *restrict out, const floats *block, int bits)
{
    bits == 1 ? pack_one_bit(out, block) : pack_two_bits(out, block);
}

INLINE void
add_block(floats *restrict out, const uint8_t *restrict packed, float weight, int bits)
{
    if (bits == 2) {
        const float scale = load_scale(packed, 2) * weight;
        UNROLLED for (int i = 0; i < VECTORS; i++)
            out[i] += scale * levels_of(load_codes(packed, i, 2), SHIFT);
        return;
    }
    uint16_t word;
    memcpy(&word, packed + LANES, sizeof word);
    const float scale = float_of(word >> SHIFT_BITS << DROPPED_BITS) * weight;
    const float lower = scale * float_of(ONE - ((word & MAX_SHIFT) << MANTISSA));
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        const ints is_small = -load_codes(packed, i, 1);
        out[i] += (floats)((bits_of(lower) & is_small) | (bits_of(scale) & ~is_small));
    }
}

CLONES void
pack_squares(uint8_t *out, const float *values, size_t length, int bits)
{
    for (size_t begin = 0; begin < length; begin += BLOCK, out += BLOCK_BYTES(bits)) {
        floats squares[VECTORS];
        load_block(squares, values + begin, length - begin);
        UNROLLED for (int i = 0; i < VECTORS; i++)
            squares[i] *= squares[i];
        pack_block(out, squares, bits);
    }
}

/* block <- max(unpacked, margin block^2, floor) - block^2; without `packed`, the first term is zero. */
INLINE void
subtract_block(floats *restrict block, const uint8_t *restrict packed, int bits, float margin, float floor)
{
    floats squares[VECTORS] = {0};
    if (packed)
        add_block(squares, packed, 1.0f, bits);
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        const floats own = block[i] * block[i];
        const ints least = larger((ints)(margin * own), (ints)(floor + (floats){0}));
        block[i] = (floats)larger((ints)squares[i], least) - own;
    }
}

CLONES void
subtract_from_squares(floats *values, const uint8_t *packed, size_t blocks, int bits, float margin, float floor)
{
    for (size_t block = 0; block < blocks; block++)
        subtract_block(values + block * VECTORS, packed + block * BLOCK_BYTES(bits), bits, margin, floor);
}

/* Add a multiple of what `subtract_from_squares` would give. Missing values or squares count as zeros. */
CLONES void
add_difference(float *total, const float *values, const uint8_t *packed, size_t length, int bits, float weight,
               float margin, float floor)
{
    for (size_t begin = 0; begin < length; begin += BLOCK) {
        floats difference[VECTORS] = {0};
        if (values)
            load_block(difference, values + begin, length - begin);
        subtract_block(difference, packed ? packed + begin / BLOCK * BLOCK_BYTES(bits) : NULL, bits, margin, floor);
        UNROLLED for (int i = 0; i < VECTORS; i++)
            difference[i] *= weight;
        add_to_block(total + begin, difference, length - begin);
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
sum_squares(uint8_t *out, const uint8_t *rows, const float *weights, size_t count, size_t blocks, int bits)
{
    for (size_t block = 0; block < blocks; block++) {
        floats total[VECTORS] = {0};
        for (size_t row = 0; row < count; row++)
            add_block(total, rows + (row * blocks + block) * BLOCK_BYTES(bits), weights[row], bits);
        pack_block(out + block * BLOCK_BYTES(bits), total, bits);
    }
}
