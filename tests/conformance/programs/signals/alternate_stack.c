// The alternate signal stack, and a handler that runs on it.
//
// expect: moves
#include "state.h"

static char stack[65536];
static volatile int on_it;
static void handler(int signal) { char here; on_it = &here >= stack && &here < stack + sizeof stack; }

int main(void)
{
	must(sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof stack}, 0));
	must(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = handler, .sa_flags = SA_ONSTACK}, 0));
	while (turn()) {
		stack_t now;
		on_it = 0;
		raise(SIGUSR1);
		same("the handler runs on the alternate stack", on_it, 1);
		must(sigaltstack(0, &now));
		same("its address", now.ss_sp, stack);
		same("its size", now.ss_size, sizeof stack);
	}
}
