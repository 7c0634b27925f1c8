// A signal handler that does not return for long, with the mask of its time.
//
// expect: moves
#include "state.h"

static void handler(int signal)
{
	while (turn()) {
		sigset_t mask;
		sigprocmask(SIG_BLOCK, 0, &mask);
		same("the handled signal is blocked", sigismember(&mask, SIGUSR1), 1);
		same("the other one of the handler's mask", sigismember(&mask, SIGUSR2), 1);
	}
}

int main(void)
{
	struct sigaction action = {.sa_handler = handler};
	sigaddset(&action.sa_mask, SIGUSR2);
	must(sigaction(SIGUSR1, &action, 0));
	raise(SIGUSR1);
}
