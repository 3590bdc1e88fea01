/* Pairs of replicas that average their parameters in shared memory while their owners train; average.py calls this.

   Each learner has two mutexes. `hold` belongs to whoever carries out an exchange, from its beginning to its end. `x`
   belongs to whoever changes the parameters: a slice at a time in an exchange, the owner for the whole of its update.
   Both survive the death of a process that has locked them: a slice that it left half averaged consists of valid
   numbers. */

#define _GNU_SOURCE
#include <errno.h>
#include <pthread.h>
#include <sched.h>
#include <stddef.h>
#include <stdint.h>

#define MUTEX_BYTES 128

struct learner {
    int64_t owner_waits; /* whether the owner wants its parameters */
    int64_t replaced;    /* the position at which its script last replaced parameters */
    int64_t exchanges;   /* in which this learner took part */
    int64_t event;       /* nanoseconds on the node's clock when its momentum last acted */
    int64_t step;        /* nanoseconds of a step of its owner */
    int64_t position;    /* how far its script has come */
    int64_t reserved[2];
    union { pthread_mutex_t mutex; char bytes[MUTEX_BYTES]; } hold, x;
};

_Static_assert(sizeof(pthread_mutex_t) <= MUTEX_BYTES, "a mutex needs more room");

static int
is_locked(pthread_mutex_t *mutex, int result)
{
    if (result == EOWNERDEAD)
        pthread_mutex_consistent(mutex);
    return result == 0 || result == EOWNERDEAD;
}

static int
try_lock(pthread_mutex_t *mutex)
{
    return is_locked(mutex, pthread_mutex_trylock(mutex));
}

static void
lock(pthread_mutex_t *mutex)
{
    while (!is_locked(mutex, pthread_mutex_lock(mutex)))
        sched_yield();
}

int
initialize(struct learner *learner)
{
    pthread_mutexattr_t shared;
    int error = pthread_mutexattr_init(&shared);
    error = error ? error : pthread_mutexattr_setpshared(&shared, PTHREAD_PROCESS_SHARED);
    error = error ? error : pthread_mutexattr_setrobust(&shared, PTHREAD_MUTEX_ROBUST);
    error = error ? error : pthread_mutex_init(&learner->hold.mutex, &shared);
    return error ? error : pthread_mutex_init(&learner->x.mutex, &shared);
}

int
try_hold(struct learner *learner)
{
    return try_lock(&learner->hold.mutex);
}

void
release(struct learner *learner)
{
    pthread_mutex_unlock(&learner->hold.mutex);
}

/* The owner comes first: exchanges let go of x after every slice, and a mutex alone would let them take it again. */
void
lock_owner(struct learner *learner)
{
    __atomic_store_n(&learner->owner_waits, 1, __ATOMIC_SEQ_CST);
    lock(&learner->x.mutex);
    __atomic_store_n(&learner->owner_waits, 0, __ATOMIC_SEQ_CST);
}

void
unlock_x(struct learner *learner)
{
    pthread_mutex_unlock(&learner->x.mutex);
}

/* An owner that died while it waited does not hold up others for longer than this. */
#define MAX_YIELDS 10000

void
lock_x(struct learner *learner)
{
    for (int i = 0; i < MAX_YIELDS && __atomic_load_n(&learner->owner_waits, __ATOMIC_SEQ_CST); i++)
        sched_yield();
    lock(&learner->x.mutex);
}

/* Lock the parameters of both. Nobody waits for one owner with the other's parameters in hand. */
void
lock_pair(struct learner *a, struct learner *b)
{
    for (;;) {
        lock_x(a);
        if (try_lock(&b->x.mutex))
            return;
        unlock_x(a);
        struct learner *other = a;
        a = b;
        b = other;
    }
}

void
unlock_pair(struct learner *a, struct learner *b)
{
    unlock_x(a);
    unlock_x(b);
}

/* The quickest version for the processor it runs on, with the same results on all (no fused multiply-add). */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__gnu_linux__)
#define CLONES __attribute__((target_clones("avx512f", "avx2", "default")))
#else
#define CLONES
#endif

/* A value, or 0 for NaN and infinity; `drop_non_finite` in mixing/dtypes.py tells why. */
#define FINITE(value) ((value) - (value) == 0 ? (value) : 0)

/* Both learners move towards each other, slice by slice: x_a, x_b <- x_a + weight (x_b - x_a), x_b - weight (x_b - x_a).

   A slice that is still as its owner has left it is written to the second vector, and marked as moved. The exchange
   ends early when a script replaces the parameters of either. With a momentum z,
   x first takes flow z, z keeps 1 - 2 flow of itself, and z moves by ratio times what x moves. */
#define AVERAGE(NAME, SLICE, WITH_MOMENTUM, REAL)                                                                      \
    CLONES static void SLICE(const REAL *a, const REAL *b, REAL *new_a, REAL *new_b, size_t length, REAL weight)       \
    {                                                                                                                  \
        _Pragma("GCC ivdep") for (size_t i = 0; i < length; i++)                                                       \
        {                                                                                                              \
            const REAL from_a = a[i], from_b = b[i], full = weight * (from_b - from_a), move = FINITE(full);           \
            new_a[i] = from_a + move;                                                                                  \
            new_b[i] = from_b - move;                                                                                  \
        }                                                                                                              \
    }                                                                                                                  \
    CLONES static void WITH_MOMENTUM(const REAL *a, const REAL *b, REAL *new_a, REAL *new_b, REAL *z_a, REAL *z_b,     \
                                     size_t length, REAL weight, REAL flow_a, REAL flow_b, REAL ratio)                 \
    {                                                                                                                  \
        _Pragma("GCC ivdep") for (size_t i = 0; i < length; i++)                                                       \
        {                                                                                                              \
            const REAL from_a = a[i] + flow_a * z_a[i], from_b = b[i] + flow_b * z_b[i];                               \
            const REAL full = weight * (from_b - from_a), move = FINITE(full);                                         \
            new_a[i] = from_a + move;                                                                                  \
            new_b[i] = from_b - move;                                                                                  \
            z_a[i] = (1 - 2 * flow_a) * z_a[i] + ratio * move;                                                         \
            z_b[i] = (1 - 2 * flow_b) * z_b[i] - ratio * move;                                                         \
        }                                                                                                              \
    }                                                                                                                  \
    void NAME(struct learner *a, struct learner *b, REAL *const *x_a, REAL *const *x_b, uint8_t *moved_a,              \
              uint8_t *moved_b, size_t length, size_t slice, double weight, REAL *z_a, REAL *z_b, double flow_a,       \
              double flow_b, double ratio, int64_t replaced_a, int64_t replaced_b)                                     \
    {                                                                                                                  \
        for (size_t start = 0, s = 0; start < length; start += slice, s++) {                                           \
            const size_t count = length - start < slice ? length - start : slice;                                      \
            lock_pair(a, b);                                                                                           \
            if (a->replaced != replaced_a || b->replaced != replaced_b) {                                              \
                unlock_pair(a, b);                                                                                     \
                return;                                                                                                \
            }                                                                                                          \
            REAL *new_a = x_a[1] + start, *new_b = x_b[1] + start;                                                     \
            const REAL *from_a = x_a[moved_a[s]] + start, *from_b = x_b[moved_b[s]] + start;                           \
            if (z_a)                                                                                                   \
                WITH_MOMENTUM(from_a, from_b, new_a, new_b, z_a + start, z_b + start, count, (REAL)weight,             \
                              (REAL)flow_a, (REAL)flow_b, (REAL)ratio);                                                \
            else                                                                                                       \
                SLICE(from_a, from_b, new_a, new_b, count, (REAL)weight);                                              \
            moved_a[s] = moved_b[s] = 1;                                                                               \
            unlock_pair(a, b);                                                                                         \
        }                                                                                                              \
    }

AVERAGE(average_float32, slice_float32, momentum_float32, float)
AVERAGE(average_float64, slice_float64, momentum_float64, double)

/* Add to a number that all ranks of the node count with, and return what it was before. */
int64_t
fetch_and_add(int64_t *number, int64_t amount)
{
    return __atomic_fetch_add(number, amount, __ATOMIC_SEQ_CST);
}
