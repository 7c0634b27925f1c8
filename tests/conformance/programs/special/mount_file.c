// A file system that is set up, and not mounted yet (fsopen(2)).
//
// expect: refused: fscontext
// as: root
#include "state.h"

int main(void)
{
	int context = must(syscall(430, "tmpfs", 0));
	while (turn())
		same("it is open", fcntl(context, F_GETFD) >= 0, 1);
}
