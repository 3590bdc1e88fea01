/* The means of sliding windows on a lattice; window_means.py describes the arithmetic. */

/* out <- start + part/whole (end - start), computed from the nearer end. `start` and `end` are expressions of i. */
#define BLEND(REAL, out, start, end, part, whole)                                                                      \
    do {                                                                                                               \
        const REAL fraction = (REAL)(part) / (REAL)(whole), rest = (REAL)((whole) - (part)) / (REAL)(whole);           \
        if (2 * (part) < (whole))                                                                                      \
            for (size_t i = 0; i < count; i++) {                                                                       \
                const REAL from = start, to = end;                                                                     \
                out[i] = from + fraction * MINUS(to, from);                                                            \
            }                                                                                                          \
        else                                                                                                           \
            for (size_t i = 0; i < count; i++) {                                                                       \
                const REAL from = start, to = end;                                                                     \
                out[i] = to - rest * MINUS(to, from);                                                                  \
            }                                                                                                          \
    } while (0)

/* Define a function for `rows` windows of k + 1 among rows + k terms. LOAD converts a term to REAL, and RESULT is an
   expression of `mean`, `own` and `stored`. The means of a block of columns wait in `space`, so outs may be terms. */
#define WINDOWS(name, OUT, TERM, REAL, LOAD, RESULT)                                                                   \
    CLONES void name(OUT *const *outs, const TERM *const *terms, int64_t rows, int64_t k, int64_t before,             \
                     int64_t first_pivot, double share_of_mean, size_t length, REAL *restrict space)                  \
    {                                                                                                                  \
        enum { WIDTH = BLOCK_BYTES / sizeof(REAL) };                                                                   \
        const REAL share = (REAL)share_of_mean;                                                                        \
        REAL running[WIDTH];                                                                                           \
        for (size_t begin = 0; begin < length; begin += WIDTH) {                                                       \
            const size_t count = length - begin < WIDTH ? length - begin : WIDTH;                                      \
            for (int64_t pivot = first_pivot; pivot < rows + k; pivot += k + 1) {                                      \
                for (int64_t taken = 1; taken <= k && taken <= pivot; taken++) {                                       \
                    const TERM *term = terms[pivot - taken] + begin;                                                   \
                    FOLD(REAL, LOAD);                                                                                  \
                    if (pivot - taken < rows)                                                                          \
                        memcpy(space + (pivot - taken) * WIDTH, running, count * sizeof(REAL));                        \
                }                                                                                                      \
                for (int64_t taken = 1; taken <= k + 1 && pivot + taken <= rows + k; taken++) {                        \
                    const TERM *term = terms[pivot + taken - 1] + begin;                                               \
                    FOLD(REAL, LOAD);                                                                                  \
                    if (pivot + taken <= k)                                                                            \
                        continue;                                                                                      \
                    REAL *means = space + (pivot + taken - 1 - k) * WIDTH;                                             \
                    if (taken == k + 1)                                                                                \
                        memcpy(means, running, count * sizeof(REAL));                                                  \
                    else                                                                                               \
                        BLEND(REAL, means, means[i], running[i], taken, k + 1);                                        \
                }                                                                                                      \
            }                                                                                                          \
            for (int64_t row = 0; row < rows; row++) {                                                                 \
                OUT *out = outs[row] + begin;                                                                          \
                const TERM *term = terms[row + before] + begin;                                                        \
                _Pragma("GCC ivdep") for (size_t i = 0; i < count; i++)                                                \
                {                                                                                                      \
                    const TERM stored = term[i];                                                                       \
                    const REAL own = LOAD(stored), mean = space[row * WIDTH + i];                                      \
                    out[i] = (OUT)(RESULT);                                                                            \
                }                                                                                                      \
            }                                                                                                          \
        }                                                                                                              \
    }

/* Let `running` be the mean of `taken` terms, of which `term` is the last. */
#define FOLD(REAL, LOAD)                                                                                               \
    if (taken == 1)                                                                                                    \
        for (size_t i = 0; i < count; i++)                                                                             \
            running[i] = LOAD(term[i]);                                                                                \
    else                                                                                                               \
        BLEND(REAL, running, running[i], LOAD(term[i]), 1, taken)

#define CORRECTION (share * MINUS(mean, own))
#define AVERAGE (share == 1 ? mean : own + CORRECTION)
#define AS_IS(value) (value)
#define AS_BFLOAT16(value) widen_bfloat16(narrow_bfloat16(value))
#define AS_FLOAT16(value) widen_float16(narrow_float16(value))

WINDOWS(windows_float32, float, float, float, AS_IS, AVERAGE)
WINDOWS(windows_float64, double, double, double, AS_IS, AVERAGE)
WINDOWS(windows_bfloat16, uint16_t, uint16_t, float, widen_bfloat16, narrow_bfloat16(AVERAGE))
WINDOWS(windows_float16, uint16_t, uint16_t, float, widen_float16, narrow_float16(AVERAGE))
WINDOWS(window_corrections_as_bfloat16, float, uint16_t, float, widen_bfloat16, CORRECTION)
WINDOWS(window_corrections_as_float16, float, uint16_t, float, widen_float16, CORRECTION)
WINDOWS(windows_as_bfloat16, float, float, float, AS_BFLOAT16, stored + CORRECTION)
WINDOWS(windows_as_float16, float, float, float, AS_FLOAT16, stored + CORRECTION)
