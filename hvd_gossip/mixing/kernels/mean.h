/* The running means of rows of W, block by block: included once for each type of number, as REAL. */

/* out <- t_0, t_1, ... folded by t <- t + fraction (t_j - t), from `begin` on; out may be that block of a term. */
static inline __attribute__((always_inline)) void
MEAN_OF_BLOCK(REAL *out, REAL *const *terms, const double *fractions, size_t count, size_t begin, size_t length)
{
    REAL space[BLOCK_BYTES / sizeof(REAL)];
    const REAL *mean = terms[0] + begin;
    if (count == 1)
        for (size_t i = 0; i < length; i++)
            out[i] = mean[i];
    for (size_t j = 1; j < count; j++) {
        const REAL *term = terms[j] + begin;
        REAL *next = j == count - 1 ? out : space;
        /* From the nearer end: a fraction of 1 gives the term itself. */
        const REAL fraction = (REAL)fractions[j], rest = (REAL)(fractions[j] - 1);
        if (fractions[j] < 0.5)
#pragma GCC ivdep
            for (size_t i = 0; i < length; i++)
                next[i] = mean[i] + fraction * (term[i] - mean[i]);
        else
#pragma GCC ivdep
            for (size_t i = 0; i < length; i++)
                next[i] = term[i] + rest * (term[i] - mean[i]);
        mean = next;
    }
}

CLONES void
MEANS(REAL *const *outs, REAL *const *terms, const double *fractions, const int64_t *starts, size_t rows, size_t length)
{
    const size_t block = BLOCK_BYTES / sizeof(REAL);
    for (size_t begin = 0; begin < length; begin += block)
        for (size_t row = 0; row < rows; row++)
            MEAN_OF_BLOCK(outs[row] + begin, terms + starts[row], fractions + starts[row],
                          (size_t)(starts[row + 1] - starts[row]), begin,
                          length - begin < block ? length - begin : block);
}

/* The same where the outs are the terms: all means of a block wait in `space`, which stays in cache. */
CLONES void
MEANS_IN_PLACE(REAL *const *outs, REAL *const *terms, const double *fractions, const int64_t *starts, size_t rows,
               size_t length, REAL *space)
{
    const size_t block = BLOCK_BYTES / sizeof(REAL);
    for (size_t begin = 0; begin < length; begin += block) {
        const size_t count = length - begin < block ? length - begin : block;
        for (size_t row = 0; row < rows; row++)
            MEAN_OF_BLOCK(row + 1 < rows ? space + row * block : outs[row] + begin, terms + starts[row],
                          fractions + starts[row], (size_t)(starts[row + 1] - starts[row]), begin, count);
        for (size_t row = 0; row + 1 < rows; row++)
            for (size_t i = 0; i < count; i++)
                outs[row][begin + i] = space[row * block + i];
    }
}
