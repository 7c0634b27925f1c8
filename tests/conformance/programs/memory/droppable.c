// Memory that the kernel may drop at any time (MAP_DROPPABLE), as newer C libraries have for random numbers.
//
// expect: moves
// needs: Linux 6.11
#include "state.h"

int main(void)
{
	volatile char *page = mmap(0, 8192, PROT_READ | PROT_WRITE, 8 | MAP_ANONYMOUS, -1, 0);
	if (page == MAP_FAILED)
		absent("MAP_DROPPABLE: %s", strerror(errno));
	while (turn()) {
		if (page[10] != 7 && page[10] != 0)
			wrong("the page holds %d", page[10]);
		page[10] = 7;
	}
}
