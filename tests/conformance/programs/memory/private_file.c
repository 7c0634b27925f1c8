// A file mapped privately: pages that were written differ from the file.
//
// expect: moves
#include "state.h"

int main(void)
{
	int file = must(open("mapped", O_RDWR | O_CREAT, 0600));
	for (int i = 0; i < 4; i++)
		must(pwrite(file, &(char){'a' + i}, 1, i * 4096));
	must(ftruncate(file, 4 * 4096));
	volatile char *page = must(mmap(0, 4 * 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0));
	page[4096] = 'X';
	close(file);
	while (turn()) {
		same("a page of the file", page[0], 'a');
		same("a page that was written", page[4096], 'X');
		same("the last page", page[3 * 4096], 'd');
	}
}
