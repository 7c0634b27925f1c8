// Protection keys: rights to pages that a register of the thread takes away (pkeys(7)).
//
// expect: moves
// needs: a processor with protection keys
#include "state.h"

int main(void)
{
	int spare = pkey_alloc(0, 0), key = pkey_alloc(0, PKEY_DISABLE_WRITE);
	if (key < 0)
		absent("protection keys: %s", strerror(errno));
	char *page = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	page[0] = 7;
	must(pkey_free(spare));
	must(pkey_mprotect(page, 4096, PROT_READ | PROT_WRITE, key));
	int zeros = must(open("/dev/zero", O_RDONLY));
	while (turn()) {
		same("the rights of the key", pkey_get(key), PKEY_DISABLE_WRITE);
		same("the content", page[0], 7);
		same("freeing a free key", pkey_free(spare), -1);
		// The kernel writes with the rights of the thread. A signal handler would have other rights.
		same("a write to the page", read(zeros, page, 1), -1);
		same("its error", errno, EFAULT);
	}
}
