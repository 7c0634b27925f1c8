// Code that the program has written and then made executable, as a just-in-time compiler does.
//
// expect: moves
#include "state.h"

int main(void)
{
	unsigned char code[] = {0x8d, 0x47, 0x05, 0xc3}; // lea eax, [rdi + 5]; ret
	unsigned char *page = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	memcpy(page, code, sizeof code);
	must(mprotect(page, 4096, PROT_READ | PROT_EXEC));
	for (unsigned long n; (n = turn());)
		same("what the code returns", ((int (*)(int))page)(n), n + 5);
}
