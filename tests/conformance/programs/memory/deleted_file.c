// A deleted file that is mapped as shared, and open.
//
// expect: moves
#include "state.h"

int main(void)
{
	int file = must(open("gone", O_RDWR | O_CREAT, 0600));
	must(ftruncate(file, 8192));
	must(unlink("gone"));
	volatile unsigned long *page = must(mmap(0, 8192, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)), n = 0, got;
	while (turn()) {
		same("the memory", page[3], n);
		page[3] = ++n;
		must(pread(file, (void *)&got, sizeof got, 24));
		same("the file", got, n);
	}
}
