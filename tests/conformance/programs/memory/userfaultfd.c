// Memory whose faults the program answers itself (userfaultfd(2)).
//
// expect: refused: userfaultfd
// as: root
#include "state.h"
#include <linux/userfaultfd.h>
#include <sys/ioctl.h>

int main(void)
{
	int faults = must(syscall(SYS_userfaultfd, O_CLOEXEC | O_NONBLOCK));
	must(ioctl(faults, UFFDIO_API, &(struct uffdio_api){.api = UFFD_API}));
	char *page = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	struct uffdio_register region = {{(unsigned long)page, 4096}, UFFDIO_REGISTER_MODE_MISSING};
	must(ioctl(faults, UFFDIO_REGISTER, &region));
	while (turn())
		same("a read of a fault that nobody made", read(faults, page, 0), -1);
}
