// A parent and three children write and drop pages that they have shared since the fork, until "stop" exists. Each also
// enlarges a second mapping in place. They do the like with a private mapping of a file, and make guard pages.
// All compare their memory with a model.

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define PAGES 8192
#define GROWING_PAGES 64
#define FILE_PAGES 1024
#define GUARD_INSTALL 102
// Nothing else is mapped near it.
#define GROWING_AT ((void *)0x300000000000)

static long model[PAGES], file_model[FILE_PAGES];

// Most pages are changed once at most, so a change that a move has missed stays visible.
static void change_file_page(long (*pages)[512], long round) {
    int page = random() % FILE_PAGES;
    if (round % 4 < 2)
        file_model[page] = madvise(pages[page], 4096, MADV_DONTNEED);
    if (round % 4 > 0)
        pages[page][7] = file_model[page] = random();
    for (page = 0; page < FILE_PAGES && round % 16 == 0; page++)
        if (pages[page][7] != file_model[page])
            errx(1, "page %d of the file is wrong", page);
}

// Linux reports guard pages to a move since it allows them in shared memory.
static void add_guard(void) {
    static char(*pages)[4096], *probe;
    static int made;
    if (!pages) {
        pages = mmap(NULL, PAGES * 4096, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        probe = mmap(NULL, 4096, PROT_READ, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
        pages = madvise(probe, 4096, GUARD_INSTALL) == 0 ? pages : MAP_FAILED;
        munmap(probe, 4096);
    }
    if (pages != MAP_FAILED && made < PAGES && madvise(pages[made], 4096, GUARD_INSTALL) == 0)
        made++;
    for (int page = 0; page < made; page++)
        if (access(pages[page], F_OK) == 0 || errno != EFAULT)
            errx(1, "guard page %d is lost", page);
}

int main(void) {
    int how = MAP_PRIVATE | MAP_ANONYMOUS, own = 0, status;
    size_t bytes = GROWING_PAGES * 4096;
    long(*pages)[512] = mmap(NULL, PAGES * 4096, PROT_READ | PROT_WRITE, how, -1, 0);
    long(*growing)[512] = mmap(GROWING_AT, bytes, PROT_READ | PROT_WRITE, how | MAP_FIXED_NOREPLACE, -1, 0);
    for (int page = 0; page < PAGES; page++)
        pages[page][7] = model[page] = page + 1;
    for (int page = 0; page < GROWING_PAGES; page++)
        growing[page][7] = page + 1;
    int file = open("zeros", O_RDWR | O_CREAT, 0600);
    if (ftruncate(file, FILE_PAGES * 4096))
        err(1, "zeros");
    long(*of_file)[512] = mmap(NULL, FILE_PAGES * 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0);
    close(file);
    for (int page = 0; page < FILE_PAGES * 3 / 4; page++)
        of_file[page][7] = file_model[page] = page + 1;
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
        change_file_page(of_file, is_last ? 0 : round);
        if (own == 3)
            add_guard();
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
