// A program that has forbidden itself to read the time stamp counter (PR_TSC_SIGSEGV).
//
// expect: moves
#include "state.h"

int main(void)
{
	int allowed = 0;
	must(prctl(PR_SET_TSC, PR_TSC_SIGSEGV));
	while (syscall(SYS_write, 1, "ok\n", 3) == 3) { // without a clock that reads the counter
		must(prctl(PR_GET_TSC, &allowed));
		if (allowed != PR_TSC_SIGSEGV)
			wrong("it may be read");
		syscall(SYS_nanosleep, &(struct timespec){0, 50000000}, 0);
	}
}
