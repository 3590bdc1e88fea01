/* The running mean of a row of W: included once for each type of number, as REAL. */

/* out <- t_0, t_1, ... folded by t <- t + fraction (t_j - t), from `begin` on; out may be that block of a term. */
INLINE void
MEAN_OF_BLOCK(REAL *out, void *const *terms, const double *fractions, size_t count, size_t begin, size_t length)
{
    REAL space[BLOCK_BYTES / sizeof(REAL)];
    const REAL *mean = (const REAL *)terms[0] + begin;
    if (count == 1)
        for (size_t i = 0; i < length; i++)
            out[i] = mean[i];
    for (size_t j = 1; j < count; j++) {
        const REAL *term = (const REAL *)terms[j] + begin;
        REAL *next = j == count - 1 ? out : space;
        /* From the nearer end: a fraction of 1 gives the term itself. */
        const REAL fraction = (REAL)fractions[j], rest = (REAL)(fractions[j] - 1);
        if (fractions[j] < 0.5)
#pragma GCC ivdep
            for (size_t i = 0; i < length; i++)
                next[i] = mean[i] + fraction * MINUS(term[i], mean[i]);
        else
#pragma GCC ivdep
            for (size_t i = 0; i < length; i++)
                next[i] = term[i] + rest * MINUS(term[i], mean[i]);
        mean = next;
    }
}

#undef REAL
#undef MEAN_OF_BLOCK
