// A private mapping of anonymous shared memory, made through /proc/self/map_files.
//
// expect: refused: private mapping of shared memory
// as: root
#include "state.h"

int main(void)
{
	volatile long *counter = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
	char path[80];
	snprintf(path, sizeof path, "/proc/self/map_files/%lx-%lx", (long)counter, (long)counter + 4096);
	int file = must(open(path, O_RDONLY));
	volatile long *view = must(mmap(0, 4096, PROT_READ, MAP_PRIVATE, file, 0));
	close(file);
	while (turn()) {
		++*counter;
		same("what the private mapping shows", *view, *counter);
	}
}
