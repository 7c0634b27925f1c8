// A program whose file was deleted while it ran.
//
// expect: moves
// with: shared files
#include "state.h"

int main(int count, char **arguments)
{
	char copy[300], name[300] = "";
	if (count == 1) { // run a copy, in this directory
		int from = must(open("/proc/self/exe", O_RDONLY)), to = must(open("copy", O_CREAT | O_WRONLY, 0700));
		char bytes[65536];
		for (ssize_t n; (n = must(read(from, bytes, sizeof bytes))) > 0;)
			must(write(to, bytes, n));
		close(to);
		must(execl("./copy", "copy", "x", (char *)0));
	}
	must(unlink("copy"));
	must(readlink("/proc/self/exe", copy, sizeof copy - 1));
	while (turn()) {
		must(readlink("/proc/self/exe", name, sizeof name - 1));
		same("the name ends in (deleted)", strstr(name, " (deleted)") != 0, 1);
	}
}
