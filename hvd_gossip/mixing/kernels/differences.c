/* Packing of differences; packed_differences.py describes the format and calls these functions. */

#include "blocks.h"

#define NEGATED 0x9E3779B97F4A7C15u
#define MIN_STEP 1e-30f
#define MAX_SCALE 1e30f

/* Compile a call once for each number of bits, which is its last argument. */
#define FOR_BITS(bits, function, ...)                                                                                  \
    switch (bits) {                                                                                                    \
    case 1: function(__VA_ARGS__, 1); break;                                                                           \
    case 2: function(__VA_ARGS__, 2); break;                                                                           \
    case 3: function(__VA_ARGS__, 3); break;                                                                           \
    case 4: function(__VA_ARGS__, 4); break;                                                                           \
    case 5: function(__VA_ARGS__, 5); break;                                                                           \
    case 6: function(__VA_ARGS__, 6); break;                                                                           \
    case 7: function(__VA_ARGS__, 7); break;                                                                           \
    case 8: function(__VA_ARGS__, 8); break;                                                                           \
    }

INLINE void
change_signs(floats *block)
{
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        const ints negated = (int32_t)(NEGATED >> i * LANES & 0xff) >> (ints){0, 1, 2, 3, 4, 5, 6, 7};
        block[i] = (floats)((ints)block[i] ^ (-(negated & 1) & INT32_MIN));
    }
}

/* The result is 8 times too large. */
INLINE void
hadamard(floats *block)
{
    UNROLLED for (int stride = VECTORS / 2; stride; stride /= 2)
        UNROLLED for (int i = 0; i < VECTORS; i++)
            if (!(i & stride)) {
                const floats sum = block[i] + block[i + stride];
                block[i + stride] = block[i] - block[i + stride];
                block[i] = sum;
            }
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        floats lanes = block[i];
        lanes = SHUFFLE(lanes, 4, 5, 6, 7, 0, 1, 2, 3) + lanes * (floats){1, 1, 1, 1, -1, -1, -1, -1};
        lanes = SHUFFLE(lanes, 2, 3, 0, 1, 6, 7, 4, 5) + lanes * (floats){1, 1, -1, -1, 1, 1, -1, -1};
        block[i] = SHUFFLE(lanes, 1, 0, 3, 2, 5, 4, 7, 6) + lanes * (floats){1, -1, 1, -1, 1, -1, 1, -1};
    }
}

INLINE floats
levels_of(ints codes, const int bits)
{
    return __builtin_convertvector(codes, floats) - ((1 << bits) - 1) / 2.0f;
}

INLINE void
round_block(uint8_t *restrict out, const floats *block, float step_factor, const int bits)
{
    floats magnitudes[VECTORS], products[VECTORS], squares[VECTORS];
    ints codes[VECTORS];
    UNROLLED for (int i = 0; i < VECTORS; i++)
        magnitudes[i] = (floats)magnitude_bits(block[i]);
    const float step = sum_of(magnitudes) * step_factor;
    const float inverse = 1 / (step > MIN_STEP ? step : MIN_STEP);
    UNROLLED for (int i = 0; i < VECTORS; i++) {
        /* Clamping the bits of a float also replaces NaN, which must not be converted to an integer. */
        const ints positive = larger((ints)(block[i] * inverse + (float)(1 << (bits - 1))), (ints){0});
        const ints clamped = smaller(positive, (ints)((float)((1 << bits) - 1) + (floats){0}));
        codes[i] = __builtin_convertvector((floats)clamped, ints);
        const floats levels = levels_of(codes[i], bits);
        products[i] = levels * block[i];
        squares[i] = levels * levels;
    }
    const float scale = sum_of(products) / sum_of(squares);
    store_codes(out, codes, bits);
    store_scale(out, scale < MAX_SCALE ? scale : 0, bits);
}

INLINE void
rotated_values(floats *restrict block, const uint8_t *restrict packed, float weight, const int bits)
{
    const float scale = load_scale(packed, bits) * weight;
    UNROLLED for (int i = 0; i < VECTORS; i++)
        block[i] = levels_of(load_codes(packed, i, bits), bits) * scale;
}

INLINE void
unpack_block(floats *restrict block, const uint8_t *restrict packed, const int bits)
{
    rotated_values(block, packed, 1.0f / BLOCK, bits);
    hadamard(block);
    change_signs(block);
}

INLINE void
pack_row(uint8_t *out, const float *values, const float *anchor, size_t length, float step_factor, const int bits)
{
    for (size_t begin = 0; begin < length; begin += BLOCK, out += BLOCK_BYTES(bits)) {
        floats block[VECTORS], subtracted[VECTORS];
        load_block(block, values + begin, length - begin);
        if (anchor) {
            load_block(subtracted, anchor + begin, length - begin);
            UNROLLED for (int i = 0; i < VECTORS; i++)
                block[i] -= subtracted[i];
        }
        change_signs(block);
        hadamard(block);
        round_block(out, block, step_factor, bits);
    }
}

INLINE size_t
row_bytes(size_t length, int bits)
{
    return (length + BLOCK - 1) / BLOCK * BLOCK_BYTES(bits);
}

CLONES void
pack_differences(uint8_t *out, const float *values, const float *anchor, size_t rows, size_t length, int bits,
                 float step_factor)
{
    for (size_t row = 0; row < rows; row++)
        FOR_BITS(bits, pack_row, out + row * row_bytes(length, bits), values + row * length, anchor, length, step_factor)
}

INLINE void
unpack_row(float *values, const uint8_t *packed, size_t length, const int bits)
{
    for (size_t begin = 0; begin < length; begin += BLOCK, packed += BLOCK_BYTES(bits)) {
        floats block[VECTORS];
        unpack_block(block, packed, bits);
        store_block(values + begin, block, length - begin);
    }
}

CLONES void
unpack_differences(float *values, const uint8_t *packed, size_t rows, size_t length, int bits)
{
    for (size_t row = 0; row < rows; row++)
        FOR_BITS(bits, unpack_row, values + row * length, packed + row * row_bytes(length, bits), length)
}

INLINE void
apply_rows(float *values, float *anchor, const uint8_t *own, const uint8_t *mean, const uint8_t *takes_part,
           size_t rows, size_t length, const int bits)
{
    for (size_t begin = 0; begin < length; begin += BLOCK, own += BLOCK_BYTES(bits), mean += BLOCK_BYTES(bits)) {
        floats common[VECTORS], change[VECTORS];
        unpack_block(common, mean, bits);
        add_to_block(anchor + begin, common, length - begin);
        for (size_t row = 0; row < rows; row++) {
            if (!takes_part[row])
                continue;
            unpack_block(change, own + row * row_bytes(length, bits), bits);
            UNROLLED for (int i = 0; i < VECTORS; i++)
                change[i] = common[i] - change[i];
            add_to_block(values + row * length + begin, change, length - begin);
        }
    }
}

CLONES void
apply_differences(float *values, float *anchor, const uint8_t *own, const uint8_t *mean, const uint8_t *takes_part,
                  size_t rows, size_t length, int bits)
{
    FOR_BITS(bits, apply_rows, values, anchor, own, mean, takes_part, rows, length)
}

INLINE void
sum_rows(uint8_t *out, const uint8_t *parts, floats *leftover, const float *weights, size_t count, size_t blocks,
         float step_factor, const int bits)
{
    for (size_t block = 0; block < blocks; block++, out += BLOCK_BYTES(bits), leftover += VECTORS) {
        floats total[VECTORS], term[VECTORS];
        load_block(total, (const float *)leftover, BLOCK);
        for (size_t row = 0; row < count; row++) {
            rotated_values(term, parts + (row * blocks + block) * BLOCK_BYTES(bits), weights[row], bits);
            UNROLLED for (int i = 0; i < VECTORS; i++)
                total[i] += term[i];
        }
        round_block(out, total, step_factor, bits);
        rotated_values(term, out, 1.0f, bits);
        UNROLLED for (int i = 0; i < VECTORS; i++)
            leftover[i] = total[i] - term[i];
    }
}

CLONES void
sum_differences(uint8_t *out, const uint8_t *parts, floats *leftover, const float *weights, size_t count, size_t blocks,
                int bits, float step_factor)
{
    FOR_BITS(bits, sum_rows, out, parts, leftover, weights, count, blocks, step_factor)
}
