// Mappings that nothing can change any more (mseal(2)).
//
// expect: moves
// needs: Linux 6.10
#include "state.h"

int main(void)
{
	char *page = must(mmap(0, 4096, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	if (syscall(462, page, 4096, 0))
		absent("mseal: %s", strerror(errno));
	while (turn())
		same("an attempt to change it", mprotect(page, 4096, PROT_READ | PROT_WRITE), -1);
}
