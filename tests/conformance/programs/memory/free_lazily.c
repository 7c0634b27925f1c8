// Memory that the kernel may take (MADV_FREE): it holds what was written, or zeros.
//
// expect: moves
#include "state.h"

int main(void)
{
	volatile char *page = must(mmap(0, 1 << 20, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	memset((void *)page, 9, 1 << 20);
	must(madvise((void *)page, 1 << 20, MADV_FREE));
	for (unsigned long n; (n = turn());) {
		volatile char *one = page + n % 256 * 4096;
		if (*one != 9 && *one != 0)
			wrong("a page holds %d", *one);
	}
}
