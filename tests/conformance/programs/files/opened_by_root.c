// A file that its user may not open: root has opened it for him, as servers do with their logs.
//
// expect: moves
// as: root
#include "state.h"
#include <grp.h>

int main(void)
{
	int log = must(open("log", O_WRONLY | O_APPEND | O_CREAT, 0600));
	must(chmod(".", 0711));
	must(setgroups(0, 0));
	must(setresgid(65534, 65534, 65534));
	must(setresuid(65534, 65534, 65534));
	for (long number = 1; turn(); number++) {
		struct stat now;
		same("writing to the log", write(log, "x", 1), 1);
		must(stat("log", &now));
		same("the size of the log", now.st_size, number);
		same("whether the user may open it", open("log", O_RDONLY) == -1 && errno == EACCES, 1);
	}
}
