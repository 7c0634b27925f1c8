// A namespace of its own for the host name.
//
// expect: moves
// as: root
#include "state.h"
#include <sched.h>

int main(void)
{
	struct stat nest, own;
	must(unshare(CLONE_NEWUTS));
	must(sethostname("inside", 6));
	while (turn()) {
		must(stat("/proc/1/ns/uts", &nest));
		must(stat("/proc/self/ns/uts", &own));
		same("being in the namespace of the nest", own.st_ino == nest.st_ino, 0);
		char name[9];
		must(gethostname(name, sizeof name));
		same("the host name", strcmp(name, "inside"), 0);
	}
}
