// Written pages that the program may not read: without rights, only writable, of a file, and wiped in a child.
//
// expect: moves
#include "state.h"

enum { BYTES = 80 * 4096 };

static char *hidden(int file, int advice, int protection)
{
	int flags = MAP_PRIVATE | (file < 0 ? MAP_ANONYMOUS : 0);
	char *area = must(mmap(0, BYTES, PROT_READ | PROT_WRITE, flags, file, 0));
	for (int at = 0; at < BYTES; at += 512)
		area[at] = 1 + at / 4096;
	must(madvise(area, BYTES, advice));
	must(mprotect(area, BYTES, protection));
	return area;
}

static void check(const char *what, char *area, int protection)
{
	int differing = 0;
	must(mprotect(area, BYTES, PROT_READ));
	for (int at = 0; at < BYTES; at += 512)
		differing += area[at] != 1 + at / 4096;
	must(mprotect(area, BYTES, protection));
	same(what, differing, 0);
}

int main(void)
{
	int file = must(open("mapped", O_RDWR | O_CREAT, 0600));
	must(ftruncate(file, BYTES));
	char *secret = hidden(-1, MADV_NORMAL, PROT_NONE);
	char *unreadable = hidden(-1, MADV_NORMAL, PROT_WRITE);
	char *of_file = hidden(file, MADV_NORMAL, PROT_NONE);
	char *wiped = hidden(-1, MADV_WIPEONFORK, PROT_NONE);
	close(file);
	while (turn()) {
		check("wrong bytes without rights", secret, PROT_NONE);
		check("wrong bytes that may only be written", unreadable, PROT_WRITE);
		check("wrong bytes of the file", of_file, PROT_NONE);
		check("wrong bytes that a child would not get", wiped, PROT_NONE);
	}
}
