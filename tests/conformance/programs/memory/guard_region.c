// A guard region made by madvise(MADV_GUARD_INSTALL), as newer C libraries make it for the stack of each thread.
//
// expect: moves
#include "state.h"
#include <setjmp.h>

static sigjmp_buf back;
static void fault(int signal) { siglongjmp(back, signal); }

int main(void)
{
	signal(SIGSEGV, fault);
	volatile char *stack = must(mmap(0, 1 << 20, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_STACK, -1, 0));
	must(madvise((void *)stack, 4096, 102));
	memset((void *)(stack + (1 << 19)), 1, 1 << 19);
	while (turn())
		if (!sigsetjmp(back, 1))
			stack[100] = 1, wrong("the guard region can be written");
}
