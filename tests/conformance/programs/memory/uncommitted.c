// A gigabyte that is reserved, of which some pages are used (MAP_NORESERVE).
//
// expect: moves
#include "state.h"

int main(void)
{
	volatile char *room = must(mmap(0, 1ul << 30, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
	for (long i = 0; i < 64; i++)
		room[i << 24] = i;
	while (turn())
		for (long i = 0; i < 64; i++) {
			same("a used page", room[i << 24], i);
			same("its neighbour", room[(i << 24) + 4096], 0);
		}
}
