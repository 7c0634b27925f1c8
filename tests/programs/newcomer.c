/* newcomer FILE: waits for the file, then for another node, and leaves with the code 3 by its first instructions there. */
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

/* Every nest has a PID namespace of its own. */
static ino_t nest(void)
{
	struct stat found;
	return stat("/proc/self/ns/pid", &found) ? 0 : found.st_ino;
}

int main(int argc, char **argv)
{
	puts("ready");
	fflush(stdout);
	while (argc < 2 || access(argv[1], F_OK))
		usleep(1000);
	ino_t first = nest();
	puts("looking");
	fflush(stdout);
	while (nest() == first)
		;
	_exit(3);
}
