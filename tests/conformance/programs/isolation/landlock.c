// Rules of Landlock, which forbid a process to write files.
//
// expect: refused: Landlock
#include "state.h"

int main(void)
{
	unsigned long handled = 2; // LANDLOCK_ACCESS_FS_WRITE_FILE
	int rules = must(syscall(444, &handled, sizeof handled, 0));
	close(must(open("file", O_CREAT | O_WRONLY, 0600)));
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	must(syscall(446, rules, 0));
	close(rules);
	while (turn())
		same("a file opened for writing", open("file", O_WRONLY), -1);
}
