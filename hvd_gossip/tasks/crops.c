/* CIFAR-10's augmentation in one pass over a batch: pad, crop, flip and normalize. Channels are stored last. */

#include <stdint.h>

enum { SIDE = 32, CHANNELS = 3, PADDING = 4 };

/* `values` has the normalized value of each channel and byte, and `background` that of the padding. */
void
crop_images(float *out, const uint8_t *pixels, const int64_t *indices, const int64_t *tops, const int64_t *lefts,
            const uint8_t *flipped, const float *values, const float *background, int64_t count)
{
    for (int64_t i = 0; i < count; i++) {
        const uint8_t *image = pixels + indices[i] * SIDE * SIDE * CHANNELS;
        /* The images of a batch are scattered over the memory. */
        if (i + 1 < count)
            for (int offset = 0; offset < SIDE * SIDE * CHANNELS; offset += 64)
                __builtin_prefetch(pixels + indices[i + 1] * SIDE * SIDE * CHANNELS + offset);
        for (int y = 0; y < SIDE; y++) {
            const int64_t row = tops[i] + y - PADDING;
            for (int x = 0; x < SIDE; x++, out += CHANNELS) {
                const int64_t column = lefts[i] + (flipped[i] ? SIDE - 1 - x : x) - PADDING;
                if (row < 0 || row >= SIDE || column < 0 || column >= SIDE) {
                    for (int channel = 0; channel < CHANNELS; channel++)
                        out[channel] = background[channel];
                    continue;
                }
                const uint8_t *pixel = image + (row * SIDE + column) * CHANNELS;
                for (int channel = 0; channel < CHANNELS; channel++)
                    out[channel] = values[256 * channel + pixel[channel]];
            }
        }
    }
}
