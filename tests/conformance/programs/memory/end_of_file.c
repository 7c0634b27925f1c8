// A mapping that is longer than its file: access beyond the end is a SIGBUS.
//
// expect: moves
#include "state.h"
#include <setjmp.h>

static sigjmp_buf back;
static void fault(int signal) { siglongjmp(back, signal); }

int main(void)
{
	int file = must(open("short", O_RDWR | O_CREAT, 0600)), got;
	must(ftruncate(file, 4096));
	volatile char *page = must(mmap(0, 8192, PROT_READ, MAP_SHARED, file, 0));
	signal(SIGBUS, fault);
	while (turn()) {
		if (!(got = sigsetjmp(back, 1)))
			(void)page[4096], wrong("there is memory beyond the end of the file");
		else
			same("the signal", got, SIGBUS);
	}
}
