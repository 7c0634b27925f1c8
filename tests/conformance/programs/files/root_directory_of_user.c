// A root directory of its own (chroot), as an ordinary user.
//
// expect: moves
// as: root
#include "state.h"
#include <grp.h>

int main(void)
{
	must(mkdir("jail", 0755));
	must(mkdir("jail/inside", 0755));
	must(chroot("jail"));
	must(chdir("/inside"));
	must(setgroups(0, 0));
	must(setresgid(65534, 65534, 65534));
	must(setresuid(65534, 65534, 65534));
	while (turn()) {
		char here[100] = "";
		same("the length of the working directory's name", syscall(SYS_getcwd, here, sizeof here), 8);
		same("whether it is /inside", strcmp(here, "/inside"), 0);
		same("whether /etc is out of sight", access("/etc", F_OK) == -1 && errno == ENOENT, 1);
		same("whether /.. is the root", access("/../inside", F_OK), 0);
	}
}
