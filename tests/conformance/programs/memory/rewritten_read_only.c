// Pages that are read-only between their changes, as the code of a compiler at run time is.
//
// expect: moves
#include "state.h"

enum { PAGES = 256, WORDS = 4096 / sizeof(long), BYTES = PAGES * 4096 };

int main(void)
{
	long *area = must(mmap(0, BYTES, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	for (long version = 0; turn(); version++) {
		int outdated = 0;
		for (int page = 0; page < PAGES; page++)
			outdated += area[page * WORDS] != version;
		same("pages of another version", outdated, 0);
		must(mprotect(area, BYTES, PROT_READ | PROT_WRITE));
		for (int page = 0; page < PAGES; page++)
			area[page * WORDS]++;
		must(mprotect(area, BYTES, PROT_READ));
	}
}
