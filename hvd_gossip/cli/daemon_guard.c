/* When ranks of several hosts connect with new ones, the daemons of Open MPI 5.0.11 (PRRTE 3.0.14) make an array of one
   pmix_info_t and destroy its second element. That damages their heap, and now and then one of them crashes, upon which
   mpirun ends with status 0. launch.py lets them load this library, which gives such an array an empty second element. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>

/* sizeof(pmix_info_t) on machines of 64 bits, which the PMIx standard's ABI fixes. */
#define INFO_BYTES 552

void *
PMIx_Info_create(size_t count)
{
    void *(*create)(size_t) = dlsym(RTLD_NEXT, __func__);
    /* Ranks inherit this library, and load PMIx without RTLD_GLOBAL. */
    Dl_info caller;
    if (!create && dladdr(__builtin_return_address(0), &caller))
        create = dlsym(dlopen(caller.dli_fname, RTLD_LAZY | RTLD_NOLOAD), __func__);
    char *array = create ? create(count) : NULL;
    char *longer = array && count == 1 && sizeof(void *) == 8 ? realloc(array, 2 * INFO_BYTES) : NULL;
    if (!longer)
        return array;
    memset(longer + INFO_BYTES, 0, INFO_BYTES);
    return longer;
}
