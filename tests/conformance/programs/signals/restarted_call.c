// Blocked calls that a signal interrupts: restarted with SA_RESTART, else EINTR.
//
// expect: moves
#include "state.h"

static _Atomic int handled;
static int ends[2][2];
static void handler(int signal) { handled++; }
static void *thread(void *x)
{
	char byte;
	for (int which = (long)x;;) {
		ssize_t got = read(ends[which][0], &byte, 1);
		if (which == 0)
			wrong("the restarted read returned %zd", got);
		else if (got != -1 || errno != EINTR)
			wrong("the other read returned %zd", got);
	}
}

int main(void)
{
	pthread_t threads[2];
	must(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = handler, .sa_flags = SA_RESTART}, 0));
	must(sigaction(SIGUSR2, &(struct sigaction){.sa_handler = handler}, 0));
	for (long i = 0; i < 2; i++) {
		must(pipe(ends[i]));
		pthread_create(&threads[i], 0, thread, (void *)i);
	}
	while (turn()) {
		int before = handled;
		pthread_kill(threads[0], SIGUSR1);
		pthread_kill(threads[1], SIGUSR2);
		for (int i = 0; i < 20000 && handled < before + 2; i++)
			pause_ms(1);
		same("the signals that were handled", handled, before + 2);
	}
}
