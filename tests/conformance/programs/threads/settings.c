// What prctl(2) remembers of each thread: timer slack, the time stamp counter's use, memory errors, speculation.
//
// expect: moves
#include "state.h"

static long answers[2][7];
static volatile int has_asked;

static void ask(long *answer)
{
	int tsc = 0;
	prctl(PR_GET_TSC, &tsc, 0, 0, 0);
	long all[] = {prctl(PR_GET_TIMERSLACK, 0, 0, 0, 0), tsc, prctl(PR_MCE_KILL_GET, 0, 0, 0, 0),
		      prctl(52, 0, 0, 0, 0),		    prctl(52, 1, 0, 0, 0),
		      prctl(52, 2, 0, 0, 0),		    prctl(PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0)};
	memcpy(answer, all, sizeof all);
}

static void *thread(void *unused)
{
	(void)unused;
	prctl(PR_SET_TIMERSLACK, 12345, 0, 0, 0);
	prctl(PR_MCE_KILL, PR_MCE_KILL_SET, PR_MCE_KILL_EARLY, 0, 0);
	prctl(53, 0, 4 /* PR_SPEC_DISABLE */, 0, 0);
	prctl(53, 1, 8 /* PR_SPEC_FORCE_DISABLE */, 0, 0);
	for (;;) {
		ask(answers[1]);
		has_asked = 1;
		pause_ms(20);
	}
}

int main(void)
{
	long first[2][7];
	pthread_t one;
	pthread_create(&one, 0, thread, 0);
	while (!has_asked)
		pause_ms(1);
	ask(answers[0]);
	memcpy(first, answers, sizeof first);
	same("the thread's slack", first[1][0], 12345);
	while (turn()) {
		ask(answers[0]);
		for (int t = 0; t < 2; t++)
			for (int i = 0; i < 7; i++)
				if (answers[t][i] != first[t][i])
					wrong("setting %d of thread %d: expected %ld, got %ld", i, t, first[t][i], answers[t][i]);
	}
}
