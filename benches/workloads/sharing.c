// Two processes that use the same memory, for benches/shared.py. One of them moves to another node before "go" appears.
//
// sharing LOG GO faults|stream|count|loop|semaphore|wakes|solver|strict|relaxed PARENT_CPU CHILD_CPU: writes to LOG
//   ready                        the child's PID follows in a line "child PID"
//   read MICROSECONDS            the first touch of a page that the other process has written
//   write MICROSECONDS           the same, by a write
//   reading|writing MIB_PER_S    one pass through 50 MiB that the other process has written
//   count PER_SECOND             increments of one word by both
//   loop PART                    both write four pages in a loop: the rounds of each, against those of one alone
//   round MICROSECONDS           two semaphores, posted in turn
//   wake|notified MICROSECONDS   a FUTEX_WAKE without a sleeper, and a shmdt(2) that init lets go on and that then fails
//   alone|both MICROSECONDS      one iteration of a Jacobi relaxation by one process, and by both
//   sweep MICROSECONDS           both write their halves of the same pages many times, and meet at a barrier
//   done

#define _GNU_SOURCE
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define SIDE 2560
#define PAGES 4000
#define MIXED_PAGES 4
#define SWEEPS 15
#define MADV_RELEASE_CONSISTENCY 0x64750001

struct shared {
    _Alignas(4096) pthread_barrier_t barrier;
    _Alignas(4096) _Atomic long word;
    _Alignas(4096) sem_t ping;
    _Alignas(4096) sem_t pong;
    _Alignas(4096) double grids[2][SIDE][SIDE];
    _Alignas(4096) char pages[PAGES][4096];
};

static struct shared *s;
static FILE *out;

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1e6 + t.tv_nsec / 1e3;
}

static void faults(int own) {
    if (own) {
        for (int i = 0; i < PAGES; i++) {
            // A fixed order that no read-ahead can guess.
            int page = (long)i * 1597 % PAGES;
            double start = now();
            if (i % 2)
                s->pages[page][1] = 1;
            else
                *(volatile char *)&s->pages[page][0];
            fprintf(out, "%s %.2f\n", i % 2 ? "write" : "read", now() - start);
        }
    }
}

static void count(int own) {
    long before = s->word;
    double start = now();
    while (now() - start < 3e6)
        for (int i = 0; i < 1000; i++)
            atomic_fetch_add(&s->word, 1);
    pthread_barrier_wait(&s->barrier);
    if (!own)
        fprintf(out, "count %.0f\n", (s->word - before) / 3.0);
}

static double rounds(double micros) {
    long done = 0;
    for (double start = now(); now() - start < micros; done++)
        for (int page = 0; page < 4; page++)
            atomic_fetch_add((_Atomic long *)s->pages[page * 9], 1);
    return done / micros;
}

static void loop(int own) {
    double alone = 0;
    for (int turn = 0; turn < 2; turn++) {
        if (turn == own)
            alone = rounds(5e5);
        pthread_barrier_wait(&s->barrier);
    }
    fprintf(out, "loop %.4f\n", rounds(3e6) / alone);
}

static void semaphore(int own) {
    for (int round = 0; round < 2000; round++) {
        double start = now();
        sem_post(own ? &s->ping : &s->pong);
        sem_wait(own ? &s->pong : &s->ping);
        if (!own)
            fprintf(out, "round %.2f\n", now() - start);
    }
}

static void wakes(int own) {
    for (int batch = 0; !own && batch < 20; batch++) {
        double start = now();
        for (int i = 0; i < 1000; i++)
            syscall(batch % 2 ? SYS_shmdt : SYS_futex, &s->word, FUTEX_WAKE, 1);
        fprintf(out, "%s %.3f\n", batch % 2 ? "notified" : "wake", (now() - start) / 1000);
    }
}

static void relax(double (*grids)[SIDE][SIDE], int from, int first, int last) {
    for (int y = first; y < last; y++)
        for (int x = 1; x < SIDE - 1; x++)
            grids[!from][y][x] = 0.25 * (grids[from][y][x - 1] + grids[from][y][x + 1] + grids[from][y - 1][x] + grids[from][y + 1][x]);
}

// One process and both take turns, because the speed of a machine drifts.
static void solver(int own) {
    void *unshared = mmap(NULL, sizeof s->grids, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (!own)
        memset(unshared, 0x3f, sizeof s->grids);
    for (int i = 0; i < 440; i++) {
        int is_alone = i / 20 % 2;
        double start = now();
        if (!is_alone)
            relax(s->grids, i % 2, own ? SIDE / 2 : 1, own ? SIDE - 1 : SIDE / 2);
        else if (!own)
            relax(unshared, i % 2, 1, SIDE - 1);
        if (!is_alone || i % 20 == 19)
            pthread_barrier_wait(&s->barrier);
        // The pages come in the first turn.
        if (!own && i >= 40 && i % 20 != 19)
            fprintf(out, "%s %.0f\n", is_alone ? "alone" : "both", now() - start);
    }
}

static void stream(int own, int writes) {
    volatile char *bytes = (char *)s->grids[writes];
    double start = now();
    for (size_t at = 0; own && at < sizeof s->grids[0]; at += 4096)
        if (writes)
            bytes[at] = 1;
        else if (bytes[at] != 0x3f)
            fprintf(out, "corrupt: a page is wrong\n");
    if (own)
        fprintf(out, "%s %.0f\n", writes ? "writing" : "reading", (sizeof s->grids[0] >> 20) * 1e6 / (now() - start));
}

static void false_sharing(int own, volatile long (*mixed)[2][256]) {
    for (int round = 0; round < SWEEPS; round++) {
        double start = now();
        for (int step = 0; step < 40000; step++)
            for (int page = 0; page < MIXED_PAGES; page++)
                for (int at = 64; at < 192; at++)
                    mixed[page][own][at]++;
        pthread_barrier_wait(&s->barrier);
        if (!own)
            fprintf(out, "sweep %.0f\n", now() - start);
    }
    if (mixed[0][!own][64] != SWEEPS * 40000)
        fprintf(out, "corrupt: writes are lost\n");
}

int main(int argc, char **argv) {
    (void)argc;
    const char *go = argv[2], *what = argv[3];
    s = mmap(NULL, sizeof *s, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    memset(s, 0, sizeof *s);
    out = fopen(argv[1], "a");
    setvbuf(out, NULL, _IOLBF, 0);
    pthread_barrierattr_t barrier;
    pthread_barrierattr_init(&barrier);
    pthread_barrierattr_setpshared(&barrier, PTHREAD_PROCESS_SHARED);
    pthread_barrier_init(&s->barrier, &barrier, 2);
    sem_init(&s->ping, 1, 0);
    sem_init(&s->pong, 1, 0);
    memset(s->pages, 7, sizeof s->pages);
    memset(s->grids, 0x3f, sizeof s->grids);
    void *mixed = mmap(NULL, MIXED_PAGES * 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (strcmp(what, "relaxed") == 0 && madvise(mixed, MIXED_PAGES * 4096, MADV_RELEASE_CONSISTENCY))
        fprintf(out, "corrupt: no release consistency\n");
    int child = fork(), own = child == 0;
    if (!own)
        fprintf(out, "child %d\nready\n", child);
    while (access(go, F_OK) != 0)
        usleep(1000);
    cpu_set_t cpus = {0};
    CPU_SET(atoi(argv[4 + own]), &cpus);
    sched_setaffinity(0, sizeof cpus, &cpus);
    pthread_barrier_wait(&s->barrier);
    if (strcmp(what, "faults") == 0)
        faults(own);
    else if (strcmp(what, "stream") == 0)
        stream(own, 0), stream(own, 1);
    else if (strcmp(what, "count") == 0)
        count(own);
    else if (strcmp(what, "loop") == 0)
        loop(own);
    else if (strcmp(what, "semaphore") == 0)
        semaphore(own);
    else if (strcmp(what, "wakes") == 0)
        wakes(own);
    else if (strcmp(what, "solver") == 0)
        solver(own);
    else
        false_sharing(own, mixed);
    pthread_barrier_wait(&s->barrier);
    if (!own) {
        waitpid(child, NULL, 0);
        fprintf(out, "done\n");
    }
    return 0;
}
