// Advice on memory that changes what the kernel does: MADV_DONTFORK, WIPEONFORK, DONTDUMP, HUGEPAGE, NOHUGEPAGE, MERGEABLE, RANDOM, SEQUENTIAL.
//
// expect: moves
#include "state.h"

static struct { int advice; char flag[4]; char *at; } kinds[] = {
	{MADV_DONTFORK, "dc"}, {MADV_WIPEONFORK, "wf"}, {MADV_DONTDUMP, "dd"}, {MADV_HUGEPAGE, "hg"},
	{MADV_NOHUGEPAGE, "nh"}, {MADV_MERGEABLE, "mg"}, {MADV_RANDOM, "rr"}, {MADV_SEQUENTIAL, "sr"},
};

int main(void)
{
	for (int i = 0; i < 8; i++) {
		char *room = must(mmap(0, 6 << 20, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
		kinds[i].at = must(mmap(room + (2 << 20), 2 << 20, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0));
		if (madvise(kinds[i].at, 2 << 20, kinds[i].advice))
			kinds[i].flag[0] = 0; // this kernel knows no such advice
	}
	while (turn()) {
		char line[300], *at = 0;
		FILE *maps = fopen("/proc/self/smaps", "r");
		while (fgets(line, sizeof line, maps)) {
			unsigned long start, end;
			if (sscanf(line, "%lx-%lx ", &start, &end) == 2)
				at = (char *)start;
			for (int i = 0; i < 8 && !strncmp(line, "VmFlags:", 8); i++)
				if (kinds[i].at == at && !strstr(line, kinds[i].flag))
					wrong("advice %d is gone: %s", kinds[i].advice, line);
		}
		fclose(maps);
	}
}
