/* Running means of several vectors in one pass over memory; compiled_mean.py calls them. */

#include <stddef.h>
#include <stdint.h>

/* A block of every vector of a node fits into the nearest caches. */
#define BLOCK_BYTES 2048

/* The quickest version for the processor it runs on, with the same results on all (no fused multiply-add). */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__gnu_linux__)
#define CLONES __attribute__((target_clones("avx512f", "avx2", "default")))
#else
#define CLONES
#endif

#define REAL float
#define MEANS means_float32
#define MEANS_IN_PLACE means_float32_in_place
#define MEAN_OF_BLOCK mean_of_block_float32
#include "mean.h"
#undef REAL
#undef MEANS
#undef MEANS_IN_PLACE
#undef MEAN_OF_BLOCK

#define REAL double
#define MEANS means_float64
#define MEANS_IN_PLACE means_float64_in_place
#define MEAN_OF_BLOCK mean_of_block_float64
#include "mean.h"
