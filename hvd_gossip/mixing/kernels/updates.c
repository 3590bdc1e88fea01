/* The kernels of updates.py for main memory. */

#include "blocks.h"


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

void
sample(const Segment *segments, int count)
{
    EACH_ROW(segment, row) {
        float *out = ROW(float, segment, 0, row);
        const float *values = ROW(float, segment, 1, row);
        const int64_t stride = (int64_t)segment->factor;
        for (int64_t i = 0; i < segment->length; i++)
            out[i] = values[i * stride];
    }
}

CLONES void
inner_product(const Segment *segments, int count)
{
    EACH_ROW(segment, row) {
        const float *g = ROW(float, segment, 0, row), *y = ROW(float, segment, 1, row);
        const float *x = ROW(float, segment, 2, row);
        floats sums = {0};
        for (int64_t at = 0; at < segment->length; at += BLOCK) {
            floats gradient[VECTORS], ahead[VECTORS], common[VECTORS], block = {0};
            load_values(gradient, g + at, segment->length - at);
            load_values(ahead, y + at, segment->length - at);
            load_values(common, x + at, segment->length - at);
            EACH(i, VECTORS) {
                const floats product = gradient[i] * (ahead[i] - common[i]);
                block += (floats)((ints)product & (product == product));
            }
            sums += block;
        }
        EACH(lane, LANES) *ROW(float, segment, 3, 0) += sums[lane];
    }
}
