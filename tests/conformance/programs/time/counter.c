// Whether a program may read the time stamp counter (PR_SET_TSC). Only this permission moves: the counter
// is each machine's own.
//
// expect: moves
#include "state.h"
#include <x86intrin.h>

int main(void)
{
	int allowed = 0;
	must(prctl(PR_SET_TSC, PR_TSC_ENABLE));
	unsigned long last = __rdtsc();
	while (turn()) {
		must(prctl(PR_GET_TSC, &allowed));
		same("it may be read", allowed, PR_TSC_ENABLE);
		unsigned long now = __rdtsc();
		same("it does not go back", now > last, 1);
		last = now;
	}
}
