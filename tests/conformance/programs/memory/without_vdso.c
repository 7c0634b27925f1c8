// A process that has unmapped its vDSO.
//
// expect: refused: the vDSO
// needs: a vDSO that is not sealed
#include "state.h"

int main(void)
{
	FILE *maps = fopen("/proc/self/maps", "r");
	unsigned long start, end;
	for (char line[500]; fgets(line, sizeof line, maps);)
		if (strstr(line, "[vdso]") && sscanf(line, "%lx-%lx", &start, &end) == 2)
			if (munmap((void *)start, end - start))
				absent("the vDSO is sealed");
	fclose(maps);
	while (turn())
		;
}
