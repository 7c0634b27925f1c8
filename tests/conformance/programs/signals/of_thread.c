// Signals that are pending for one thread, and the masks of threads.
//
// expect: moves
#include "state.h"

static volatile int ready;
static void *thread(void *x)
{
	int number = SIGRTMIN + (long)x;
	sigset_t own, pending;
	sigfillset(&own), sigdelset(&own, SIGRTMIN + 9);
	pthread_sigmask(SIG_SETMASK, &own, 0);
	pthread_kill(pthread_self(), number);
	__atomic_add_fetch(&ready, 1, __ATOMIC_SEQ_CST);
	for (;; pause_ms(20)) {
		sigpending(&pending);
		for (int n = SIGRTMIN; n < SIGRTMIN + 5; n++)
			if (sigismember(&pending, n) != (n == number))
				wrong("signal %d is %s in thread %ld", n, n == number ? "lost" : "pending", (long)x);
	}
}

int main(void)
{
	pthread_t t;
	for (long i = 0; i < 4; i++)
		pthread_create(&t, 0, thread, (void *)i);
	while (ready < 4)
		pause_ms(1);
	while (turn()) {
		sigset_t mask;
		pthread_sigmask(SIG_BLOCK, 0, &mask);
		same("the first thread blocks nothing", sigismember(&mask, SIGRTMIN), 0);
	}
}
