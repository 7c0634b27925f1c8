// Timers of timer_create(2): their numbers, their time left, and the signals that they send.
//
// expect: moves
#include "state.h"

int main(void)
{
	timer_t timers[3];
	sigset_t set;
	sigemptyset(&set), sigaddset(&set, SIGRTMIN);
	sigprocmask(SIG_BLOCK, &set, 0);
	struct sigevent event = {.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGRTMIN};
	for (int i = 0; i < 3; i++) {
		event.sigev_value.sival_int = i;
		must(timer_create(i == 2 ? CLOCK_REALTIME : CLOCK_MONOTONIC, &event, &timers[i]));
	}
	must(timer_settime(timers[0], 0, &(struct itimerspec){{0, 20000000}, {0, 20000000}}, 0));
	must(timer_settime(timers[1], 0, &(struct itimerspec){{7, 0}, {1000, 0}}, 0));
	must(timer_settime(timers[2], 0, &(struct itimerspec){{0, 0}, {2000, 0}}, 0));
	while (turn()) {
		struct itimerspec left;
		siginfo_t info;
		must(timer_gettime(timers[1], &left));
		same("the interval", left.it_interval.tv_sec, 7);
		same("there are 900 to 1000 s left", left.it_value.tv_sec >= 900 && left.it_value.tv_sec <= 1000, 1);
		must(timer_gettime(timers[2], &left));
		same("there are 1900 to 2000 s left", left.it_value.tv_sec >= 1900 && left.it_value.tv_sec <= 2000, 1);
		if (sigtimedwait(&set, &info, &(struct timespec){20, 0}) < 0)
			wrong("the timer does not tick");
		else
			same("which timer ticks", info.si_value.sival_int, 0);
	}
}
