/* The kernels of updates.py for main memory. */

#include "blocks.h"

#define KNEE 0x44800000
#define SIGNS 0x2545f4914f6cdd1d

/* The difference of equal infinities is zero too. */
INLINE float
subtract(float first, float second)
{
    return first == second ? 0.0f : first - second;
}

CLONES void
scale_updates(const Segment *segments, int count, float decay)
{
    EACH_ROW(segment, row) {
        float *restrict x = ROW(float, segment, 0, row), *restrict copy = ROW(float, segment, 1, row);
        const float weight = (float)segment->factor;
        for (int64_t i = 0, length = segment->length; i < length; i++) {
            const float before = decay * copy[i];
            copy[i] = x[i] = x[i] + weight * subtract(x[i], before);
        }
    }
}

CLONES void
correct_momenta(const Segment *segments, int count)
{
    EACH_ROW(segment, row) {
        float *restrict momentum = ROW(float, segment, 0, row);
        const float *before = ROW(float, segment, 1, row), *after = ROW(float, segment, 2, row);
        const float *squares = segment->tensors[3].data ? ROW(float, segment, 3, row) : NULL;
        const float factor = (float)segment->factor;
        const int64_t length = segment->length;
        /* A single loop would take masked loads from NULL, which are ten times slower on Intel's processors. */
        if (squares) {
            for (int64_t i = 0; i < length; i++)
                momentum[i] += factor * subtract(before[i], after[i]) * __builtin_sqrtf(squares[i]);
        } else {
            for (int64_t i = 0; i < length; i++)
                momentum[i] += factor * subtract(before[i], after[i]);
        }
    }
}

CLONES void
sum_blocks(const Segment *segments, int count)
{
    ints signs[VECTORS];
    for (int i = 0; i < BLOCK; i++)
        signs[i / LANES][i % LANES] = SIGNS >> i & 1 ? ~MAGNITUDE : 0;
    EACH_ROW(segment, row) {
        for (int64_t at = 0; at < segment->length; at += BLOCK) {
            floats values[VECTORS], lanes = {0};
            load_values(values, ROW(float, segment, 0, row) + at, segment->length - at);
            const int has_large = largest(values)[0] > KNEE;
            for (int i = 0; has_large && i < VECTORS; i++) {
                const ints bits = (ints)values[i] & MAGNITUDE;
                const floats bent = __builtin_convertvector(bits - KNEE, floats) / 8192 + 1024;
                const floats magnitude = choose((bits > KNEE) & (bits <= INFINITE), bent, (floats)bits);
                values[i] = (floats)((ints)magnitude ^ ((ints)values[i] & ~MAGNITUDE));
            }
            EACH(i, VECTORS) lanes += (floats)((ints)values[i] ^ signs[i]);
            lanes += (floats)swap((ints)lanes, 4);
            lanes += (floats)swap((ints)lanes, 2);
            ROW(float, segment, 1, row)[at / BLOCK] = lanes[0] + lanes[1];
        }
    }
}
