/* The permutation that `generator(purpose, seed, round).permutation(n)` of seeds.py returns, bit for bit.

NumPy takes longer to seed a generator than a small model takes to be averaged. Its streams are frozen: SeedSequence
(O'Neill's seed_seq_fe) seeds PCG64 (XSL RR 128/64), from whose halves a Fisher-Yates shuffle draws by rejection. */

#include <stdint.h>

typedef unsigned __int128 uint128;

static uint32_t
hash(uint32_t value, uint32_t *factor, uint32_t growth)
{
    value ^= *factor;
    value *= *factor *= growth;
    return value ^ value >> 16;
}

static uint128
next_state(uint128 state, uint128 increment)
{
    return state * ((uint128)0x2360ed051fc65da4 << 64 | 0x4385df649fccf645) + increment;
}

static void
permutation(int64_t *out, uint32_t n, uint32_t purpose, uint32_t seed, uint32_t round)
{
    uint32_t pool[4] = {purpose, seed, round, 0}, factor = 0x43b0d7e5;
    for (int i = 0; i < 4; i++)
        pool[i] = hash(pool[i], &factor, 0x931e8875);
    for (int from = 0; from < 4; from++)
        for (int to = 0; to < 4; to++)
            if (to != from) {
                const uint32_t mixed = 0xca01f9dd * pool[to] - 0x4973f715 * hash(pool[from], &factor, 0x931e8875);
                pool[to] = mixed ^ mixed >> 16;
            }
    uint64_t words[4] = {0};
    factor = 0x8b51f9dd;
    for (int i = 0; i < 8; i++)
        words[i / 2] |= (uint64_t)hash(pool[i % 4], &factor, 0x58f38ded) << 32 * (i % 2);

    const uint128 increment = ((uint128)words[2] << 64 | words[3]) << 1 | 1;
    uint128 state = next_state(increment + ((uint128)words[0] << 64 | words[1]), increment);
    uint64_t bits = 0;
    for (uint32_t i = 0; i < n; i++)
        out[i] = i;
    for (uint32_t i = n - 1, draws = 0; i > 0; draws++) {
        if (draws % 2)
            bits >>= 32;
        else {
            state = next_state(state, increment);
            const uint64_t folded = (uint64_t)(state >> 64) ^ (uint64_t)state, turn = (uint64_t)(state >> 122);
            bits = folded >> turn | folded << (-turn & 63);
        }
        const uint32_t j = (uint32_t)bits & UINT32_MAX >> __builtin_clz(i);
        if (j <= i) {
            const int64_t other = out[j];
            out[j] = out[i];
            out[i--] = other;
        }
    }
}

void
permutations(int64_t *out, uint32_t n, uint32_t purpose, uint32_t seed, uint32_t first, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++)
        permutation(out + (uint64_t)i * n, n, purpose, seed, first + i);
}
