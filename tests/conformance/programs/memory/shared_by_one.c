// Shared anonymous memory that only this process has.
//
// expect: moves
#include "state.h"

int main(void)
{
	volatile unsigned long *page = must(mmap(0, 1 << 20, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0)), n = 0;
	while (turn()) {
		same("what it holds", page[1000], n);
		page[1000] = ++n;
	}
}
