// Names that a program gives to its memory (PR_SET_VMA_ANON_NAME).
//
// expect: moves
// needs: a kernel with CONFIG_ANON_VMA_NAME
#include "state.h"

int main(void)
{
	char *page = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)), line[300];
	if (prctl(0x53564d41, 0, page, 4096, "my notes"))
		absent("names of memory: %s", strerror(errno));
	while (turn()) {
		int found = 0;
		FILE *maps = fopen("/proc/self/maps", "r");
		while (fgets(line, sizeof line, maps))
			found += strstr(line, "[anon:my notes]") != 0;
		fclose(maps);
		same("mappings of that name", found, 1);
	}
}
