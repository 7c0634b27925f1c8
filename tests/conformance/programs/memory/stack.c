// The stack grows by itself, further than it has been.
//
// expect: moves
#include "state.h"

static int __attribute__((noinline)) deep(int levels)
{
	volatile char room[4000];
	room[0] = levels;
	return levels ? deep(levels - 1) + (room[0] == (char)levels) : 0;
}

int main(void)
{
	for (unsigned long n; (n = turn());)
		same("the levels that were right", deep(10 + n % 400 * 4), 10 + n % 400 * 4);
}
