// Guard regions (MADV_GUARD_INSTALL) in a private mapping of a file, and between written pages.
//
// expect: moves
// needs: Linux 6.15
#include "state.h"
#include <setjmp.h>

static sigjmp_buf back;
static void fault(int signal) { siglongjmp(back, signal); }

int main(void)
{
	signal(SIGSEGV, fault);
	size_t size = 16 * 4096;
	volatile char *file = must(mmap(0, size, PROT_READ | PROT_WRITE, MAP_PRIVATE, must(open("/proc/self/exe", O_RDONLY)), 0));
	volatile char *memory = must(mmap(0, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	memset((void *)memory, 7, size);
	file[0] = 7;
	if (madvise((void *)(file + 4 * 4096), 4 * 4096, 102) || madvise((void *)(memory + 4 * 4096), 4 * 4096, 102))
		absent("guard regions in files: %s", strerror(errno));
	while (turn()) {
		if (!sigsetjmp(back, 1))
			file[5 * 4096] = 1, wrong("the guard in the file can be written");
		if (!sigsetjmp(back, 1))
			memory[5 * 4096] = 1, wrong("the guard in memory can be written");
		same("the page before", memory[4 * 4096 - 1], 7);
		same("the page after", memory[8 * 4096], 7);
		same("the written page of the file", file[0], 7);
	}
}
