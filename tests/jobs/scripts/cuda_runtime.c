/* Stands in for CUDA's runtime, its driver and NCCL, so that PyTorch's own binary runs without a GPU.
 *
 * Memory is that of the CPU, and kernels and collectives do nothing. Like CUDA, it gives each thread a current device,
 * which is 0 at first. `stand_in_log` returns the calls of NCCL, and `stand_in_contexts` the devices that were used.
 * Functions whose arguments do not matter leave them out.
 */
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define NOT_READY 600
#define SPLIT_SIZE 2 /* A rank cannot count the others of its color here. */
/* Places in cudaDeviceProp, counted in ints. All other limits of a GPU are 1,024. */
enum { UUID = 64, FIRST_LIMIT = 72, WARP_SIZE = 77, MAJOR = 90, MINOR = 91, END = 250 };

typedef struct { int rank, size, device; } Comm;
typedef struct { char bytes[128]; } UniqueId;

static __thread int current;
static atomic_int contexts;
static atomic_uintptr_t handles;
static char calls[1 << 20];
int stand_in_devices = 4;
int stand_in_first_device; /* the number in its node of the first visible GPU */
int stand_in_is_stuck;     /* whether no event is reached */

int stand_in_contexts(void) { return contexts; }
char *stand_in_log(void) { return calls; }
void stand_in_clear_log(void) { calls[0] = 0; }

static int use(void) { contexts |= 1 << current; return 0; }
static int note(const char *format, ...) {
    size_t length = strlen(calls);
    va_list values;
    va_start(values, format);
    vsnprintf(calls + length, sizeof calls - length, format, values);
    va_end(values);
    return use();
}

#define NOTHING(name) int name(void) { return 0; }
#define USES_DEVICE(name) int name(void) { return use(); }
#define RETURNS(name, type, value) int name(type *result) { *result = value; return 0; }

RETURNS(cudaGetDeviceCount, int, stand_in_devices)
RETURNS(cudaGetDevice, int, current)
RETURNS(cudaDriverGetVersion, int, 99000)
NOTHING(cudaGetLastError) NOTHING(cudaPeekAtLastError) NOTHING(cudaEventDestroy)
USES_DEVICE(cudaDeviceSynchronize) USES_DEVICE(cudaStreamSynchronize) USES_DEVICE(cudaStreamWaitEvent)
USES_DEVICE(cudaEventRecord) USES_DEVICE(cudaEventRecordWithFlags) USES_DEVICE(cudaEventSynchronize)
USES_DEVICE(cudaThreadExchangeStreamCaptureMode) USES_DEVICE(cuThreadExchangeStreamCaptureMode)
USES_DEVICE(cudaLaunchKernel) USES_DEVICE(cudaLaunchKernelExC) USES_DEVICE(__cudaLaunchKernel)
NOTHING(__cudaPushCallConfiguration) NOTHING(__cudaPopCallConfiguration) NOTHING(__cudaGetKernel)

int cudaSetDevice(int device) { current = device; return use(); }
int cudaEventQuery(void) { return stand_in_is_stuck ? NOT_READY : use(); }
int cudaMalloc(void **memory, size_t size) { *memory = memset(aligned_alloc(512, size), 0, size); return use(); }
int cudaHostAlloc(void **memory, size_t size) { return cudaMalloc(memory, size); }
int cudaPointerGetAttributes(int *type) { *type = 0; return 0; }
int cudaEventElapsedTime(float *milliseconds) { *milliseconds = 1; return 0; }
int cudaFree(void *memory) { free(memory); return use(); }
int cudaMemsetAsync(void *memory, int value, size_t size) { memset(memory, value, size); return use(); }
int cudaMemcpyAsync(void *to, const void *from, size_t size) { memmove(to, from, size); return use(); }
int cudaEventCreateWithFlags(uintptr_t *event) { *event = handles += 256; return use(); }
int cudaStreamCreateWithPriority(uintptr_t *stream, unsigned flags, int priority) {
    *stream = (handles += 256) - 16 * priority;
    return use();
}
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0; *greatest = -3; return 0; }
int cudaStreamIsCapturing(void *stream, int *status) { *status = 0; return use(); }
int cudaStreamGetCaptureInfo(void *stream, int *status) { *status = 0; return use(); }
int cudaGetDeviceProperties(int *properties, int device) {
    for (int place = 0; place < END; place++) properties[place] = place < FIRST_LIMIT ? 0 : 1024;
    properties[UUID] = stand_in_first_device + device;
    properties[WARP_SIZE] = 32;
    properties[MAJOR] = 9;
    properties[MINOR] = 0;
    return 0;
}
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
    *is_active = contexts >> device & 1;
    return 0;
}

RETURNS(ncclGetUniqueId, UniqueId, (UniqueId){{1}})
NOTHING(ncclGroupStart) NOTHING(ncclGroupEnd) NOTHING(ncclCommFinalize)

int ncclCommInitRankConfig(Comm **comm, int size, UniqueId id, int rank) {
    *comm = malloc(sizeof(Comm));
    **comm = (Comm){rank, size, current};
    return note("create %d\n", current);
}
int ncclCommSplit(Comm *parent, int color, int key, Comm **comm) {
    return color < 0 ? 0 : ncclCommInitRankConfig(comm, SPLIT_SIZE, (UniqueId){{1}}, key);
}
int ncclCommDestroy(Comm *comm) { return note("destroy %d\n", comm->device); }
int ncclCommAbort(Comm *comm) { return note("abort %d\n", comm->device); }
int ncclCommUserRank(Comm *comm, int *rank) { *rank = comm->rank; return 0; }
int ncclCommCount(Comm *comm, int *size) { *size = comm->size; return 0; }
int ncclCommGetAsyncError(Comm *comm, int *error) { *error = 0; return 0; }

/* Each call is noted with its GPU, its count, its peer or root, and the priority of its stream. */
#define CALL(name, peer, ...) \
    int nccl##name(__VA_ARGS__, Comm *comm, uintptr_t stream) { \
        return note(#name " %d %zu %d %d\n", comm->device, count, peer, -(int)(stream % 256 / 16)); \
    }
CALL(Send, peer, void *sent, size_t count, int type, int peer)
CALL(Recv, peer, void *received, size_t count, int type, int peer)
CALL(Broadcast, root, void *sent, void *received, size_t count, int type, int root)
CALL(Reduce, root, void *sent, void *received, size_t count, int type, int op, int root)
CALL(AllReduce, -1, void *sent, void *received, size_t count, int type, int op)
CALL(ReduceScatter, -1, void *sent, void *received, size_t count, int type, int op)
CALL(AllGather, -1, void *sent, void *received, size_t count, int type)
