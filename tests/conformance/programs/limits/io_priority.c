// The priority of input and output (ioprio_set(2)).
//
// expect: moves
#include "state.h"

int main(void)
{
	int priority = 2 << 13 | 6; // best effort, 6
	must(syscall(SYS_ioprio_set, 1, 0, priority));
	while (turn())
		same("the priority", syscall(SYS_ioprio_get, 1, 0), priority);
}
