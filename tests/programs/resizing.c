/* resizing STOPFILE: a second thread grows and shrinks a mapping of shared memory by mremap(2), without a rest. */
#include "check.h"
#include <sys/mman.h>

#define PAGE 4096L
#define MOST (32L << 20)

static void *resize(void *at)
{
	for (long size = MOST, wanted;; size = wanted) {
		wanted = size % MOST + PAGE;
		at = SYS(mremap(at, size, wanted, MREMAP_MAYMOVE));
		EQ("the last byte", ((char *)at)[wanted - 1], 'x');
	}
}

int main(int argc, char **argv)
{
	start(argc, argv);
	char *at = SYS(mmap(0, MOST, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
	memset(at, 'x', MOST);
	pthread_t thread;
	EQ("pthread_create", pthread_create(&thread, 0, resize, at), 0);
	ready();
	while (next_round())
		usleep(10000);
	return finish();
}
