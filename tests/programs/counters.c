// Processes that count in the same memory until they are told to stop.
//
// counters PROCESSES: the first process forks the others. Each adds to one word that all use, and notes in a page of its
// own how often. It also checks pages that are only read. All end when there is a file "stop" in the working directory. The
// first process then prints "exact" if nothing was lost.

#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define PAGES 2000

struct page {
    _Atomic long word;
    long rest[511];
};

int main(int argc, char **argv) {
    int processes = atoi(argv[1]), own = 0;
    (void)argc;
    struct page *pages = mmap(NULL, PAGES * sizeof *pages, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    _Atomic long *sum = &pages[0].word, *stop = &pages[1].word, *bad = &pages[2].word;
    struct page *counts = &pages[10], *given = &pages[100];
    for (long i = 0; i < PAGES - 100; i++)
        given[i].rest[i % 511] = i;
    setvbuf(stdout, NULL, _IOLBF, 0);
    printf("process 0 %d\n", getpid());
    for (int i = 1; i < processes; i++) {
        fflush(stdout);
        if (fork() == 0) {
            own = i;
            printf("process %d %d\n", own, getpid());
            break;
        }
    }
    if (own == 0) {
        // The first one waits for the file, and has a child that counts in its place.
        if (fork() != 0) {
            while (access("stop", F_OK) != 0)
                usleep(10000);
            *stop = 1;
            while (wait(NULL) > 0)
                ;
            long expected = 0;
            for (int i = 0; i < processes; i++)
                expected += counts[i].word;
            printf("counted %ld of %ld, %ld bad\n", *sum, expected, *bad);
            printf(*sum == expected && *bad == 0 ? "exact\n" : "wrong\n");
            return 0;
        }
    }
    long count = 0;
    while (!*stop) {
        for (int i = 0; i < 1000; i++, count++)
            atomic_fetch_add(sum, 1);
        counts[own].word = count;
        long i = count / 1000 % (PAGES - 100);
        if (given[i].rest[i % 511] != i)
            atomic_fetch_add(bad, 1);
    }
    return 0;
}
