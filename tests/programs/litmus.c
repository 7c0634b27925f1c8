// Litmus tests of the x86 memory model (x86-TSO), by processes that share memory.
//
// litmus ROUNDS: four processes. A file "go" in the working directory starts them, so that they can move to other nodes
// before. Each test runs ROUNDS times. Prints for each test how often its outcome was seen, and whether the model allows
// that. See Owens, Sarkar and Sewell, "A Better x86 Memory Model: x86-TSO" (2009).

#include <sched.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define PROCESSES 4

// Each variable has a page of its own.
struct variable {
    _Alignas(4096) volatile long value;
};

struct shared {
    struct variable x, y;
    struct variable result[PROCESSES][2];
    _Alignas(4096) _Atomic long arrived;
    _Alignas(4096) _Atomic long round;
};

static struct shared *s;
static long next_round;

static void meet(void) {
    next_round++;
    if (atomic_fetch_add(&s->arrived, 1) == PROCESSES - 1) {
        s->arrived = 0;
        s->round = next_round;
    }
    while (s->round < next_round)
        sched_yield();
}

#define X s->x.value
#define Y s->y.value
#define R(process, number) s->result[process][number].value
#define FENCE __asm__ volatile("mfence" ::: "memory")
// The compiler keeps the order of volatile accesses, and x86 does not reorder what these tests forbid.

static void act(int test, int own) {
    long first, second;
    switch (test * PROCESSES + own) {
    case 0: X = 1; Y = 1; break;                                                  // message passing
    case 1: first = Y; second = X; R(1, 0) = first; R(1, 1) = second; break;
    case 4: X = 1; first = Y; R(0, 0) = first; break;                             // store buffering
    case 5: Y = 1; first = X; R(1, 0) = first; break;
    case 8: X = 1; FENCE; first = Y; R(0, 0) = first; break;                      // the same with fences
    case 9: Y = 1; FENCE; first = X; R(1, 0) = first; break;
    case 12: first = X; Y = 1; R(0, 0) = first; break;                            // load buffering
    case 13: first = Y; X = 1; R(1, 0) = first; break;
    case 16: X = 1; Y = 2; break;                                                 // 2+2W
    case 17: Y = 1; X = 2; break;
    case 20: X = 1; break;                                                        // independent reads of independent writes
    case 21: Y = 1; break;
    case 22: first = X; second = Y; R(2, 0) = first; R(2, 1) = second; break;
    case 23: first = Y; second = X; R(3, 0) = first; R(3, 1) = second; break;
    }
}

static const struct {
    const char *name;
    int is_allowed;
} tests[] = {{"MP", 0}, {"SB", 1}, {"SB+mfences", 0}, {"LB", 0}, {"2+2W", 0}, {"IRIW", 0}};

static int is_seen(int test) {
    switch (test) {
    case 0: return R(1, 0) == 1 && R(1, 1) == 0;
    case 1:
    case 2: return R(0, 0) == 0 && R(1, 0) == 0;
    case 3: return R(0, 0) == 1 && R(1, 0) == 1;
    case 4: return X == 1 && Y == 1;
    default: return R(2, 0) == 1 && R(2, 1) == 0 && R(3, 0) == 1 && R(3, 1) == 0;
    }
}

int main(int argc, char **argv) {
    int rounds = atoi(argv[1]), own = 0;
    (void)argc;
    s = mmap(NULL, sizeof *s, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    setvbuf(stdout, NULL, _IOLBF, 0);
    for (int i = 1; i < PROCESSES; i++)
        if (fork() == 0) {
            own = i;
            printf("process %d %d\n", own, getpid());
            break;
        }
    while (access("go", F_OK) != 0)
        usleep(10000);
    srand(own + 1);
    for (int test = 0; test < (int)(sizeof tests / sizeof *tests); test++) {
        int seen = 0;
        for (int round = 0; round < rounds; round++) {
            // Another process resets the variables each time, so that their pages begin on another node.
            if (own == round % PROCESSES)
                X = 0;
            if (own == (round / PROCESSES + round) % PROCESSES)
                Y = 0;
            meet();
            for (volatile int spin = rand() % 2000; spin > 0; spin--)
                ;
            act(test, own);
            meet();
            if (own == 0)
                seen += is_seen(test);
            meet();
        }
        if (own == 0)
            printf("%s %d of %d %s\n", tests[test].name, seen, rounds,
                   seen && !tests[test].is_allowed ? "FORBIDDEN" : "allowed");
    }
    if (own == 0) {
        while (wait(NULL) > 0)
            ;
        printf("done\n");
    }
    return 0;
}
