// Memory that even the kernel does not see (memfd_secret(2)).
//
// expect: refused: secret
// needs: a kernel with secret memory
#include "state.h"

int main(void)
{
	int file = syscall(447, O_CLOEXEC);
	if (file < 0)
		absent("memfd_secret: %s", strerror(errno));
	must(ftruncate(file, 4096));
	volatile char *page = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
	page[0] = 4;
	while (turn())
		same("the secret", page[0], 4);
}
