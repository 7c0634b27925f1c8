// A handler that is taken away when it runs (SA_RESETHAND), and children that nobody waits for (SA_NOCLDWAIT).
//
// expect: moves
#include "state.h"

static volatile int handled;
static void handler(int signal) { handled++; }

int main(void)
{
	must(sigaction(SIGCHLD, &(struct sigaction){.sa_handler = SIG_DFL, .sa_flags = SA_NOCLDWAIT}, 0));
	must(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = handler, .sa_flags = SA_RESETHAND}, 0));
	while (turn()) {
		struct sigaction now;
		must(sigaction(SIGUSR1, 0, &now));
		same("the handler is there", now.sa_handler == handler, 1);
		raise(SIGUSR1);
		must(sigaction(SIGUSR1, 0, &now));
		same("the handler is gone", now.sa_handler == SIG_DFL, 1);
		must(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = handler, .sa_flags = SA_RESETHAND}, 0));
		if (!fork())
			_exit(3);
		same("no child is left to wait for", wait(0), -1);
		same("the error", errno, ECHILD);
	}
}
