// The heap: the program break moves up and down.
//
// expect: moves
#include "state.h"

int main(void)
{
	char *start = sbrk(0);
	must(sbrk(1 << 20));
	memset(start, 5, 1 << 20);
	for (unsigned long n; (n = turn());) {
		char *end = sbrk(0);
		same("the end of the heap", end, start + (1 << 20));
		same("what it holds", start[n * 4096 % (1 << 20)], 5);
		must(sbrk(8192));
		same("new memory", end[100], 0);
		end[100] = 1;
		must(sbrk(-8192));
	}
}
