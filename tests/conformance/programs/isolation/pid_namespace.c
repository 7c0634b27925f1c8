// A child in a PID namespace of its own, where it is PID 1.
//
// expect: moves
// as: root
// with: tree
#include "state.h"
#include <sched.h>

int main(void)
{
	must(unshare(CLONE_NEWPID));
	if (fork())
		for (;;)
			pause();
	while (turn())
		same("its PID", getpid(), 1);
}
