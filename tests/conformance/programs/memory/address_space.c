// Mappings at chosen addresses: page zero's neighbour, and the highest.
//
// expect: moves
#include "state.h"

int main(void)
{
	unsigned long places[] = {0x10000, 0x7ff000000000, 0x100000000000};
	for (int i = 0; i < 3; i++)
		*(volatile long *)must(mmap((void *)places[i], 4096, PROT_READ | PROT_WRITE,
					    MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE, -1, 0)) = i + 10;
	while (turn())
		for (int i = 0; i < 3; i++)
			same("what a page holds", *(volatile long *)places[i], i + 10);
}
