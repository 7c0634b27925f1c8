// A timer whose signal goes to one thread (SIGEV_THREAD_ID), and one of a thread's processor time.
//
// expect: moves
#include "state.h"

static volatile int ticks, stranger, number;
static void tick(int signal) { ticks++, stranger |= gettid() != number; }
static void *thread(void *x)
{
	timer_t timer, used;
	struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGUSR1, ._sigev_un._tid = gettid()};
	number = gettid();
	must(timer_create(CLOCK_MONOTONIC, &event, &timer));
	must(timer_settime(timer, 0, &(struct itimerspec){{0, 20000000}, {0, 20000000}}, 0));
	must(timer_create(CLOCK_THREAD_CPUTIME_ID, 0, &used));
	must(timer_settime(used, 0, &(struct itimerspec){{0, 0}, {500, 0}}, 0));
	for (;;) {
		struct itimerspec left;
		pause_ms(10);
		must(timer_gettime(used, &left));
		if (left.it_value.tv_sec < 400)
			wrong("the timer of processor time has %ld s left", left.it_value.tv_sec);
	}
}

int main(void)
{
	pthread_t t;
	signal(SIGUSR1, tick);
	pthread_create(&t, 0, thread, 0);
	while (turn()) {
		int before = ticks;
		for (int i = 0; i < 20000 && ticks == before; i++)
			pause_ms(1);
		same("it ticks", ticks > before, 1);
		same("in another thread", stranger, 0);
	}
}
