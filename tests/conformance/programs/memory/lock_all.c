// All memory is locked, and what comes later will be (mlockall(2)).
//
// expect: moves
// as: root
#include "state.h"

static int is_locked(char *address)
{
	char line[300];
	int here = 0, locked = 0;
	FILE *maps = fopen("/proc/self/smaps", "r");
	while (fgets(line, sizeof line, maps)) {
		char *start, *end;
		if (sscanf(line, "%p-%p ", &start, &end) == 2)
			here = address >= start && address < end;
		if (here && !strncmp(line, "VmFlags:", 8))
			locked = strstr(line, " lo") != 0;
	}
	fclose(maps);
	return locked;
}

int main(void)
{
	must(mlockall(MCL_CURRENT | MCL_FUTURE));
	while (turn()) {
		char *later = must(mmap(0, 8192, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
		same("new memory is locked", is_locked(later), 1);
		must(munmap(later, 8192));
	}
}
