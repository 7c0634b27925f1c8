// How many times a timer has expired while its signal is pending (timer_getoverrun(2)).
//
// expect: starts anew
#include "state.h"

int main(void)
{
	timer_t timer;
	sigset_t set;
	sigemptyset(&set), sigaddset(&set, SIGRTMIN);
	sigprocmask(SIG_BLOCK, &set, 0);
	must(timer_create(CLOCK_MONOTONIC, &(struct sigevent){.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGRTMIN}, &timer));
	must(timer_settime(timer, 0, &(struct itimerspec){{0, 1000000}, {0, 1000000}}, 0));
	for (int last = 100; turn();) {
		siginfo_t info;
		pause_ms(20);
		must(sigtimedwait(&set, &info, &(struct timespec){20, 0}));
		if (info.si_overrun < 10 && last < 10)
			wrong("only %d expirations in 20 ms", info.si_overrun + 1);
		last = info.si_overrun;
	}
}
