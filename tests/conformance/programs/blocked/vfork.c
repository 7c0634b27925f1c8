// A parent that waits in vfork(2) for its child.
//
// expect: refused: it shares its memory
#include "state.h"

int main(void)
{
	static volatile int ended;
	pid_t child = vfork();
	if (!child) {
		while (turn())
			;
	}
	ended = 1;
	wrong("the child %d has ended", child);
}
