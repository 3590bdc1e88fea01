/* Averages of numbers that are stored or sent in 16 bits: included once for each such type, which OF_TYPE names. */

/* The running mean of stored numbers, in float32 and rounded once. */
INLINE void
OF_TYPE(mean_of_block)(uint16_t *out, void *const *terms, const double *fractions, size_t count, size_t begin,
                       size_t length)
{
    float mean[FLOATS], term[FLOATS];
    for (size_t j = 0; j < count; j++) {
        const uint16_t *stored = (const uint16_t *)terms[j] + begin;
        float *wide = j ? term : mean;
        for (size_t i = 0; i < length; i++)
            wide[i] = OF_TYPE(widen)(stored[i]);
        if (j)
            mean_of_block_float32(mean, (void *[]){mean, term}, fractions + j - 1, 2, 0, length);
    }
    for (size_t i = 0; i < length; i++)
        out[i] = (uint16_t)OF_TYPE(narrow)(mean[i]);
}

/* out <- t_0 + sum_j weight_j (Q(t_j) - Q(t_0)) of float32; the terms after the first may have been rounded. */
INLINE void
OF_TYPE(differences)(float *out, void *const *terms, const double *weights, size_t count, size_t begin, size_t length,
                     int are_rounded)
{
    float rounded[FLOATS], total[FLOATS];
    const float *own = (const float *)terms[0] + begin;
    for (size_t i = 0; i < length; i++) {
        rounded[i] = OF_TYPE(widen)(OF_TYPE(narrow)(own[i]));
        total[i] = 0;
    }
    for (size_t j = 1; j < count; j++) {
        const float weight = (float)weights[j];
        if (are_rounded)
            for (size_t i = 0; i < length; i++)
                total[i] += weight * MINUS(OF_TYPE(widen)(((const uint16_t *)terms[j])[begin + i]), rounded[i]);
        else
            for (size_t i = 0; i < length; i++)
                total[i] += weight * MINUS(OF_TYPE(widen)(OF_TYPE(narrow)(((const float *)terms[j])[begin + i])), rounded[i]);
    }
#pragma GCC ivdep
    for (size_t i = 0; i < length; i++)
        out[i] = own[i] + total[i];
}

/* out <- sum_j weight_j (t_j - t_0) of rounded terms: what `differences` adds to the first term, bit for bit. */
INLINE void
OF_TYPE(correction)(float *out, void *const *terms, const double *weights, size_t count, size_t begin, size_t length)
{
    float own[FLOATS];
    for (size_t i = 0; i < length; i++) {
        own[i] = OF_TYPE(widen)(((const uint16_t *)terms[0])[begin + i]);
        out[i] = 0;
    }
    for (size_t j = 1; j < count; j++) {
        const float weight = (float)weights[j];
        for (size_t i = 0; i < length; i++)
            out[i] += weight * MINUS(OF_TYPE(widen)(((const uint16_t *)terms[j])[begin + i]), own[i]);
    }
}

#define OF_SHARED(...) OF_TYPE(differences)(__VA_ARGS__, 0)
#define OF_RECEIVED(...) OF_TYPE(differences)(__VA_ARGS__, 1)
ROWS(OF_TYPE(means), uint16_t, FLOATS, OF_TYPE(mean_of_block))
ROWS(OF_TYPE(shared_as), float, FLOATS, OF_SHARED)
ROWS(OF_TYPE(received_as), float, FLOATS, OF_RECEIVED)
ROWS(OF_TYPE(corrections_as), float, FLOATS, OF_TYPE(correction))

/* The same for all rows in place. A block of each vector is rounded once, into `space`, where the terms point to. */
CLONES void
OF_TYPE(in_place_as)(float *const *outs, const float *const *terms, const double *weights, const int64_t *starts,
                     size_t rows, size_t length, float *space)
{
    for (size_t begin = 0; begin < length; begin += FLOATS) {
        const size_t count = length - begin < FLOATS ? length - begin : FLOATS;
        for (size_t row = 0; row < rows; row++)
            for (size_t i = 0; i < count; i++)
                space[row * FLOATS + i] = OF_TYPE(widen)(OF_TYPE(narrow)(outs[row][begin + i]));
        for (size_t row = 0; row < rows; row++) {
            float total[FLOATS] = {0};
            for (int64_t j = starts[row] + 1; j < starts[row + 1]; j++)
                for (size_t i = 0; i < count; i++)
                    total[i] += (float)weights[j] * MINUS(terms[j][i], space[row * FLOATS + i]);
            for (size_t i = 0; i < count; i++)
                outs[row][begin + i] += total[i];
        }
    }
}

CLONES void
OF_TYPE(round_to)(uint16_t *out, const float *values, size_t length)
{
    for (size_t i = 0; i < length; i++)
        out[i] = (uint16_t)OF_TYPE(narrow)(values[i]);
}

#undef OF_TYPE
