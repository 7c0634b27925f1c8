// Threads that wait for signals: pause(2), sigsuspend(2), sigwaitinfo(2).
//
// expect: moves
#include "state.h"

static volatile int returned;
static void *pauses(void *x) { pause(); return (void *)(returned |= 1, x); }
static void *suspends(void *x) { sigset_t none; sigemptyset(&none); sigsuspend(&none); return (void *)(returned |= 2, x); }
static void *waits(void *x)
{
	sigset_t one;
	sigemptyset(&one), sigaddset(&one, SIGUSR1);
	pthread_sigmask(SIG_BLOCK, &one, 0);
	sigwaitinfo(&one, 0);
	return (void *)(returned |= 4, x);
}

int main(void)
{
	pthread_t thread;
	pthread_create(&thread, 0, pauses, 0);
	pthread_create(&thread, 0, suspends, 0);
	pthread_create(&thread, 0, waits, 0);
	while (turn())
		same("which calls returned", returned, 0);
}
