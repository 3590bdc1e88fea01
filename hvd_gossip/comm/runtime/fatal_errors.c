/* Open MPI ends a rank when a message fails that nobody asks for any more, as can happen when another rank dies. Its
   launcher then says nothing to the others, which wait without end. mpi.py loads this library before MPI: a rank that is
   ended by a signal counts as dead, and the others go on. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <string.h>
#include <unistd.h>

/* In place of Open MPI's own function, which the loader finds later. */
void
ompi_mpi_errors_are_fatal_comm_handler(void *comm, int *error, const char *text, ...)
{
    const char *parts[] = {"\nhvd_gossip: exiting after a fatal MPI error: ", text ? text : "unknown error", "\n"};
    (void)comm, (void)error;
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++)
        if (write(STDERR_FILENO, parts[i], strlen(parts[i])) < 0)
            break;
    raise(SIGKILL);
}

/* Open MPI 5.0.11 crashes if it learns of a death while it activates a new communicator, as each recovery does: it
   revokes collectives that the communicator does not have yet. That is put off until the communicator is complete. The
   activation itself communicates on the old one, and so does not wait for the dead rank. */

enum revocation { NOTHING, COLLECTIVES, EVERYTHING };

static struct activation {
    void *comm;
    enum revocation due;
    struct activation *next;
} *activations;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

typedef bool revoke_function(void *, bool);
typedef int activate_function(void **, void *, void *, const void *, const void *, bool, int);

/* Return Open MPI's own function. RTLD_NEXT would miss a library that is loaded without RTLD_GLOBAL. */
static void *
original(const char *name, void *caller)
{
    Dl_info library;
    void *handle = dladdr(caller, &library) ? dlopen(library.dli_fname, RTLD_LAZY | RTLD_NOLOAD) : NULL;
    return dlsym(handle ? handle : RTLD_NEXT, name);
}

bool
ompi_comm_revoke_local(void *comm, bool only_collectives)
{
    enum revocation asked = only_collectives ? COLLECTIVES : EVERYTHING;
    pthread_mutex_lock(&lock);
    struct activation *found = activations;
    while (found && found->comm != comm)
        found = found->next;
    bool is_new = found && found->due < asked;
    if (is_new)
        found->due = asked;
    pthread_mutex_unlock(&lock);
    return found ? is_new : ((revoke_function *)original(__func__, __builtin_return_address(0)))(comm, only_collectives);
}

int
ompi_comm_activate(void **comm, void *old, void *bridge, const void *first, const void *second, bool sends, int mode)
{
    void *caller = __builtin_return_address(0);
    pthread_mutex_lock(&lock);
    struct activation own = {*comm, NOTHING, activations}, **link = &activations;
    activations = &own;
    pthread_mutex_unlock(&lock);

    int error = ((activate_function *)original(__func__, caller))(comm, old, bridge, first, second, sends, mode);

    pthread_mutex_lock(&lock);
    while (*link != &own)
        link = &(*link)->next;
    *link = own.next;
    pthread_mutex_unlock(&lock);
    if (!error && own.due != NOTHING)
        ((revoke_function *)original("ompi_comm_revoke_local", caller))(*comm, own.due == COLLECTIVES);
    return error;
}
