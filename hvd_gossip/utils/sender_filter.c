/* Drops a signal unless a certain process has sent it; child_signals.py calls the function.

   A handler in Python does not learn the sender. Blocking or ignoring the signal would pass on to the programs that
   this process starts, whereas a handler ends with `exec`. */

#include <signal.h>
#include <unistd.h>

static struct sigaction earlier[NSIG];
static pid_t own;
static pid_t accepted;

static void
filter(int number, siginfo_t *info, void *context)
{
    /* A fork of this process has no filter. */
    if (getpid() == own && info->si_pid != accepted && info->si_pid != own)
        return;
    const struct sigaction *action = &earlier[number];
    if (action->sa_handler == SIG_DFL) {
        signal(number, SIG_DFL);
        raise(number);
    } else if (action->sa_handler == SIG_IGN) {
        return;
    } else if (action->sa_flags & SA_SIGINFO) {
        action->sa_sigaction(number, info, context);
    } else {
        action->sa_handler(number);
    }
}

/* Let a signal keep its current action only if the sender or this process itself has sent it. */
void
accept_only_from(int number, pid_t sender)
{
    own = getpid();
    accepted = sender;
    struct sigaction current;
    sigaction(number, NULL, &current);
    if (current.sa_sigaction == filter)
        return;
    earlier[number] = current;
    struct sigaction action = {.sa_sigaction = filter, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigaction(number, &action, NULL);
}
