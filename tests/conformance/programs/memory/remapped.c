// Memory that was moved by mremap(2), and file pages out of order.
//
// expect: moves
#include "state.h"

int main(void)
{
	int file = must(open("pages", O_RDWR | O_CREAT, 0600));
	for (int i = 0; i < 4; i++)
		must(pwrite(file, &(char){'a' + i}, 1, i * 4096));
	must(ftruncate(file, 4 * 4096));
	volatile char *room = must(mmap(0, 4 * 4096, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	for (int i = 0; i < 4; i++)
		must(mmap((void *)(room + i * 4096), 4096, PROT_READ, MAP_SHARED | MAP_FIXED, file, (3 - i) * 4096));
	char *heap = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	strcpy(heap, "moved");
	volatile char *moved = must(mremap(heap, 4096, 1 << 20, MREMAP_MAYMOVE));
	while (turn()) {
		for (int i = 0; i < 4; i++)
			same("a page of the file", room[i * 4096], 'd' - i);
		same("the memory that moved", moved[0], 'm');
		same("what it has grown by", moved[(1 << 20) - 1], 0);
	}
}
