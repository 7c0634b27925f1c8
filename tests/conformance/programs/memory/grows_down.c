// A mapping that grows downwards (MAP_GROWSDOWN).
//
// expect: moves
#include "state.h"

int main(void)
{
	char *room = must(mmap(0, 4 << 20, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	must(munmap(room, 4 << 20));
	volatile char *page = must(mmap(room + (3 << 20), 4096, PROT_READ | PROT_WRITE,
					MAP_PRIVATE | MAP_ANONYMOUS | MAP_GROWSDOWN | MAP_FIXED_NOREPLACE, -1, 0));
	for (long down = 0; turn(); down += down < 200 * 4096 ? 4096 : 0) {
		page[-down] = 3;
		same("a page further down", page[-down], 3);
	}
}
