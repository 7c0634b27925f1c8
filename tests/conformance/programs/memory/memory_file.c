// A memfd that is mapped twice: writable, and executable but not writable.
//
// expect: moves
#include "state.h"

int main(void)
{
	int file = must(memfd_create("code", 0));
	must(ftruncate(file, 4096));
	unsigned char *write = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
	unsigned char *run = must(mmap(0, 4096, PROT_READ | PROT_EXEC, MAP_SHARED, file, 0));
	close(file);
	for (unsigned char n = 1; turn(); n++) {
		memcpy(write, (unsigned char[]){0x8d, 0x47, n, 0xc3}, 4); // lea eax, [rdi + n]; ret
		same("what the code returns", ((int (*)(int))run)(100), 100 + (signed char)n);
	}
}
