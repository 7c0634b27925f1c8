// What is done with each signal: handlers, their flags and masks, ignored ones.
//
// expect: moves
#include "state.h"

static void handler(int signal) {}

int main(void)
{
	struct { unsigned long handler, flags, restorer, mask; } before[65], now;
	for (int n = 1; n < 65; n++) {
		struct sigaction action = {.sa_handler = n % 3 ? handler : SIG_IGN, .sa_flags = n % 2 ? SA_RESTART : SA_NODEFER};
		sigaddset(&action.sa_mask, 1 + n % 30);
		sigaction(n, &action, 0);
	}
	for (int n = 1; n < 65; n++)
		must(syscall(SYS_rt_sigaction, n, 0, &before[n], 8));
	while (turn())
		for (int n = 1; n < 65; n++) {
			must(syscall(SYS_rt_sigaction, n, 0, &now, 8));
			if (memcmp(&now, &before[n], sizeof now))
				wrong("the action of signal %d has changed", n);
		}
}
