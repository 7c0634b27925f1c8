// More than 16 MiB of explicit huge pages (MAP_HUGETLB). Fewer move, if the destination has them free.
//
// expect: refused: huge pages
// needs: hugetlbfs
#include "state.h"

int main(void)
{
	// Without a reservation, the machine needs no pool of huge pages.
	int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_HUGETLB | MAP_NORESERVE;
	void *pages = mmap(0, 18 << 20, PROT_READ | PROT_WRITE, flags, -1, 0);
	if (pages == MAP_FAILED)
		absent("huge pages: %s", strerror(errno));
	while (turn())
		same("the mapping", msync(pages, 18 << 20, MS_ASYNC), 0);
}
