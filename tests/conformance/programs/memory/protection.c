// Protection of pages: what may not be read, written or executed still faults.
//
// expect: moves
#include "state.h"
#include <setjmp.h>

static sigjmp_buf back;
static void fault(int signal) { siglongjmp(back, signal); }

int main(void)
{
	signal(SIGSEGV, fault);
	volatile char *page = must(mmap(0, 3 * 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	page[0] = page[4096] = 7;
	must(mprotect((void *)page, 4096, PROT_READ));
	must(mprotect((void *)(page + 8192), 4096, PROT_NONE));
	while (turn()) {
		same("what the read-only page holds", page[0], 7);
		if (!sigsetjmp(back, 1))
			page[0] = 8, wrong("a read-only page can be written");
		if (!sigsetjmp(back, 1))
			(void)page[8192], wrong("a page without rights can be read");
		same("what the page between them holds", page[4096], 7);
	}
}
