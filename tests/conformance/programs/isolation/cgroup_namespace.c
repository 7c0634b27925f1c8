// A cgroup namespace of its own.
//
// expect: moves
// as: root
#include "state.h"
#include <sched.h>

int main(void)
{
	struct stat nest, own;
	must(unshare(CLONE_NEWCGROUP));
	while (turn()) {
		must(stat("/proc/1/ns/cgroup", &nest));
		must(stat("/proc/self/ns/cgroup", &own));
		same("being in the namespace of the nest", own.st_ino == nest.st_ino, 0);
	}
}
