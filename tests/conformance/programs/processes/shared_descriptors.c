// Two processes with one table of descriptors (CLONE_FILES).
//
// expect: refused: descriptor
// with: tree
#include "state.h"
#include <sched.h>

static volatile int *seen;
static int child(void *x)
{
	for (;; pause_ms(1))
		*seen = fcntl(100, F_GETFD) >= 0;
}

int main(void)
{
	seen = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
	must(clone(child, (char *)malloc(65536) + 65536, CLONE_FILES | SIGCHLD, 0));
	for (int open = 1; turn(); open = !open) {
		open ? dup2(1, 100) : close(100);
		for (int i = 0; i < 5000 && *seen != open; i++)
			pause_ms(1);
		same("the other sees whether it is open", *seen, open);
	}
}
