/* The same kernels with vectors of 512 bits. Compilers make poor code of those for other processors, so they need a
 * library of their own. */

#include <immintrin.h>

#define LANES 16
#define EACH_LANE(f) \
    f(0), f(1), f(2), f(3), f(4), f(5), f(6), f(7), f(8), f(9), f(10), f(11), f(12), f(13), f(14), f(15)
#define LOAD_EIGHT(address) _mm512_broadcast_i32x8(_mm256_loadu_si256((const void *)(address)))
#define smaller _mm512_min_ps
#define larger _mm512_max_ps

#include "cpu.c"
