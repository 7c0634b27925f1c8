// Two thousand mappings of one page each.
//
// expect: moves
#include "state.h"

int main(void)
{
	enum { COUNT = 2000 };
	volatile char *page = must(mmap(0, COUNT * 8192, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	for (int i = 0; i < COUNT; i++) {
		must(mprotect((void *)(page + i * 8192), 4096, PROT_READ | PROT_WRITE));
		page[i * 8192] = i;
	}
	while (turn())
		for (int i = 0; i < COUNT; i++)
			if (page[i * 8192] != (char)i)
				wrong("page %d holds %d", i, page[i * 8192]);
}
