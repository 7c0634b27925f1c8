// Three processes go through the same memory at once, from "go" until "stop" exists. Each counts in its own word of
// each page, and reads the words of the others. Some pages are only read, and stay zeros.

#include <stdatomic.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define PROCESSES 3
#define PAGES 600

static struct {
    _Atomic long pages[PAGES][512], rounds[PROCESSES], stop, wrong_page;
} *s;

static long step(int page) { return page % 50 < 45 ? page + 1 : 0; }

static void sweep(int own) {
    long round = s->rounds[own], done[PROCESSES];
    for (int other = 0; other < PROCESSES; other++)
        done[other] = s->rounds[other];
    for (int at = 0; round % 2 && at < PAGES * PROCESSES; at++) {
        int page = (at / PROCESSES + own * PAGES / PROCESSES) % PAGES, other = at % PROCESSES;
        if (s->pages[page][other] < done[other] * step(page))
            s->wrong_page = page + 1;
    }
    for (int at = 0; at < PAGES; at++) {
        int page = (at + own * PAGES / PROCESSES) % PAGES;
        if (step(page) && atomic_fetch_add(&s->pages[page][own], step(page)) != round * step(page))
            s->wrong_page = page + 1;
    }
    s->rounds[own]++;
    for (int other = 0; other < PROCESSES; other++)
        while (s->rounds[other] <= round && !s->stop)
            usleep(1000);
}

int main(void) {
    s = mmap(NULL, sizeof *s, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    setvbuf(stdout, NULL, _IOLBF, 0);
    for (int own = 1; own < PROCESSES; own++) {
        int child = fork();
        while (child == 0) {
            sweep(own);
            if (s->stop)
                return 0;
        }
        printf("process %d %d\n", own, child);
    }
    while (access("go", F_OK) != 0)
        usleep(10000);
    while (access("stop", F_OK) != 0 && !s->wrong_page) {
        sweep(0);
        puts("round");
    }
    s->stop = 1;
    int status, has_failed = 0;
    while (wait(&status) > 0)
        has_failed |= status;
    for (int page = 0; page < PAGES; page++)
        for (int other = 0; other < PROCESSES; other++)
            if (s->pages[page][other] != s->rounds[other] * step(page))
                s->wrong_page = page + 1;
    if (s->wrong_page || has_failed)
        return printf("wrong: page %ld, status %d\n", s->wrong_page - 1, has_failed), 1;
    puts("exact");
}
