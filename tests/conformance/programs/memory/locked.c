// Locked memory (mlock(2)) and memory that is to be locked (mlockall(2)).
//
// expect: moves
#include "state.h"

static long locked(void)
{
	char line[200];
	long kib = -1;
	FILE *status = fopen("/proc/self/status", "r");
	while (fgets(line, sizeof line, status))
		sscanf(line, "VmLck: %ld", &kib);
	fclose(status);
	return kib;
}

int main(void)
{
	char *page = must(mmap(0, 64 << 10, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	must(mlock(page, 32 << 10));
	must(syscall(SYS_mlock2, page + (32 << 10), 16 << 10, 1)); // MLOCK_ONFAULT
	while (turn())
		same("locked memory, KiB", locked(), 48);
}
