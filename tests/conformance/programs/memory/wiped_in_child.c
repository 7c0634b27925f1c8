// Memory that a child gets empty (MADV_WIPEONFORK) or not at all (MADV_DONTFORK).
//
// expect: moves
#include "state.h"

int main(void)
{
	char *page = must(mmap(0, 3 * 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	memset(page, 7, 3 * 4096);
	must(madvise(page, 4096, MADV_WIPEONFORK));
	must(madvise(page + 8192, 4096, MADV_DONTFORK));
	while (turn()) {
		int status;
		pid_t child = must(fork());
		if (!child) {
			unsigned char resident;
			_exit((page[0] == 0) | (page[4096] == 7) << 1 | (mincore(page + 8192, 4096, &resident) != 0) << 2);
		}
		must(waitpid(child, &status, 0));
		same("what the child found right", WEXITSTATUS(status), 7);
	}
}
