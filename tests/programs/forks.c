// A parent and three children write and drop pages that they have shared since the fork, until "stop" exists. Each also
// enlarges a second mapping in place. All compare their memory with a model.

#define _GNU_SOURCE
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define PAGES 8192
#define GROWING_PAGES 64
// Nothing else is mapped near it.
#define GROWING_AT ((void *)0x300000000000)

static long model[PAGES];

int main(void) {
    int how = MAP_PRIVATE | MAP_ANONYMOUS, own = 0, status;
    size_t bytes = GROWING_PAGES * 4096;
    long(*pages)[512] = mmap(NULL, PAGES * 4096, PROT_READ | PROT_WRITE, how, -1, 0);
    long(*growing)[512] = mmap(GROWING_AT, bytes, PROT_READ | PROT_WRITE, how | MAP_FIXED_NOREPLACE, -1, 0);
    for (int page = 0; page < PAGES; page++)
        pages[page][7] = model[page] = page + 1;
    for (int page = 0; page < GROWING_PAGES; page++)
        growing[page][7] = page + 1;
    for (int child = 1; child < 4 && own == 0; child++)
        own = fork() == 0 ? child : 0;
    if (own == 0)
        dprintf(1, "ready\n");
    srandom(own + 1);
    for (long round = 0, is_last = 0; !is_last; round++) {
        is_last = access("stop", F_OK) == 0;
        // Half of the pages stay shared.
        int page = random() % (PAGES / 2);
        if (round % 3)
            pages[page][7] = model[page] = random();
        else
            model[page] = madvise(pages[page], 4096, MADV_DONTNEED);
        // This fails if a move has split the mapping.
        if (mremap(growing, bytes, bytes + 4096, 0) == MAP_FAILED)
            err(1, "process %d: mremap", own);
        bytes += 4096;
        for (page = 0; page < PAGES; page++)
            if (pages[page][7] != model[page] || (page < GROWING_PAGES && growing[page][7] != page + 1))
                errx(1, "process %d: page %d is wrong", own, page);
        usleep(20000);
    }
    while (wait(&status) > 0)
        if (status != 0)
            return 1;
}
