// Two processes with one memory (CLONE_VM).
//
// expect: refused: memory
// with: tree
#include "state.h"
#include <sched.h>

static volatile long number, seen;
static int child(void *x)
{
	for (;; pause_ms(1))
		seen = number;
}

int main(void)
{
	must(clone(child, (char *)malloc(65536) + 65536, CLONE_VM | SIGCHLD, 0));
	for (; turn(); number++) {
		for (int i = 0; i < 5000 && seen != number; i++)
			pause_ms(1);
		same("what the other sees", seen, number);
	}
}
