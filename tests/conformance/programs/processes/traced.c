// A process that debugs another (ptrace(2)).
//
// expect: refused: it is traced by
// with: tree
#include "state.h"
#include <sys/ptrace.h>

int main(void)
{
	pid_t child = fork();
	if (!child)
		for (;;)
			pause();
	must(ptrace(PTRACE_SEIZE, child, 0, 0));
	while (turn()) {
		int status;
		must(ptrace(PTRACE_INTERRUPT, child, 0, 0));
		must(waitpid(child, &status, __WALL));
		same("it stops", WIFSTOPPED(status), 1);
		must(ptrace(PTRACE_CONT, child, 0, 0));
	}
}
