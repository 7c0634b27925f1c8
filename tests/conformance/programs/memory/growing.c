// Private and shared mappings that grow and shrink by mremap(2) all the time, as realloc(3) does it.
//
// expect: moves
#include "state.h"

#define PAGE 4096L
#define MOST (8L << 20)

struct block {
	char *at;
	long size;
};

/* The block has free room behind it, so it grows in place. The kernel reports that to nobody. */
static struct block make(int kind)
{
	char *at = must(mmap(0, MOST, PROT_READ | PROT_WRITE, kind | MAP_ANONYMOUS, -1, 0));
	memset(at, 'x', MOST / 4);
	return (struct block){at, MOST};
}

static void resize(struct block *block)
{
	long size = block->size < MOST ? block->size + PAGE : MOST / 4;
	block->at = must(mremap(block->at, block->size, size, MREMAP_MAYMOVE));
	block->size = size;
}

int main(void)
{
	struct block blocks[] = {make(MAP_PRIVATE), make(MAP_SHARED)};
	for (unsigned long step = 1;; step++) {
		for (int i = 0; i < 2; i++) {
			resize(&blocks[i]);
			same("the first byte", blocks[i].at[0], 'x');
		}
		if (step % 25 == 0 && !wrong_)
			say_("ok", "%s", "");
		pause_ms(2);
	}
}
