// A directory that is read in parts: each name comes once.
//
// expect: moves
#include "state.h"
#include <dirent.h>

int main(void)
{
	char name[20];
	mkdir("many", 0700);
	for (int i = 0; i < 300; i++) {
		snprintf(name, sizeof name, "many/%03d", i);
		close(must(open(name, O_CREAT | O_WRONLY, 0600)));
	}
	DIR *directory = opendir("many");
	int seen[300] = {0}, rounds = 0;
	while (turn()) {
		for (int i = 0; i < 20; i++) {
			struct dirent *entry = readdir(directory);
			if (entry && entry->d_name[0] != '.')
				seen[atoi(entry->d_name)]++;
			if (entry)
				continue;
			rounds++;
			for (int n = 0; n < 300; n++)
				same("how many times a name came", seen[n], rounds);
			rewinddir(directory);
		}
	}
}
