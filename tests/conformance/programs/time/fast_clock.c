// The clock that programs read without a system call (vDSO), in all threads alike.
//
// expect: moves
#include "state.h"

static long now(int raw)
{
	struct timespec t;
	raw ? syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &t) : clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000000000 + t.tv_nsec;
}

int main(void)
{
	long last = now(0);
	while (turn())
		for (int i = 0; i < 2000; i++) {
			long time = now(i % 2);
			if (time < last)
				wrong("the clock went back by %ld ns (%s)", last - time, i % 2 ? "system call" : "vDSO");
			last = time;
		}
}
