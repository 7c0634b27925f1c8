// Three processes with two threads each, which count under priority-inheriting mutexes of all kinds.
//
// Signals without SA_RESTART interrupt the threads all the time. They meet at a condition variable after each round. They
// end when there is a file "stop" in the working directory. The first process then prints "exact" if nothing was lost.

#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

enum { PROCESSES = 3, THREADS = 2 * PROCESSES, KINDS = 6, TIMES = 24 };
static const int types[] = {PTHREAD_MUTEX_NORMAL, PTHREAD_MUTEX_RECURSIVE, PTHREAD_MUTEX_ERRORCHECK};

static struct {
    // The first mutex lies across a page border.
    char padding[4096 - 8];
    pthread_mutex_t mutexes[KINDS];
    volatile long counts[KINDS];
    pthread_cond_t all_here;
    long arrived, rounds, stops;
} *shared;

static int lock(pthread_mutex_t *mutex, int way) {
    clockid_t clock = way == 1 ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    struct timespec deadline;
    clock_gettime(clock, &deadline);
    deadline.tv_sec += 1000;
    if (way == 1 || way == 2)
        return pthread_mutex_clocklock(mutex, clock, &deadline);
    int result = way == 3 ? pthread_mutex_trylock(mutex) : EBUSY;
    return result == EBUSY ? pthread_mutex_lock(mutex) : result;
}

static void add(int kind, int time) {
    pthread_mutex_t *mutex = &shared->mutexes[kind];
    assert(lock(mutex, time % 4) == 0);
    long count = shared->counts[kind];
    if (types[kind % 3] == PTHREAD_MUTEX_RECURSIVE)
        assert(pthread_mutex_lock(mutex) == 0 && pthread_mutex_unlock(mutex) == 0);
    if (types[kind % 3] == PTHREAD_MUTEX_ERRORCHECK)
        assert(pthread_mutex_lock(mutex) == EDEADLK);
    // Others must find the mutex held, also on a machine with one CPU.
    if (time % 5 == 0)
        usleep(100);
    shared->counts[kind] = count + 1;
    assert(pthread_mutex_unlock(mutex) == 0);
}

static void *count(void *unused) {
    for (long round = 0; !shared->stops; round++) {
        for (int i = 0; i < KINDS * TIMES; i++)
            add(i / TIMES, i % TIMES);
        assert(pthread_mutex_lock(shared->mutexes) == 0);
        if (++shared->arrived % THREADS == 0) {
            shared->stops = access("stop", F_OK) == 0;
            shared->rounds++;
            pthread_cond_broadcast(&shared->all_here);
        }
        while (shared->rounds == round)
            assert(pthread_cond_wait(&shared->all_here, shared->mutexes) == 0);
        assert(pthread_mutex_unlock(shared->mutexes) == 0);
    }
    return unused;
}

static void ignore(int signal) { (void)signal; }

int main(void) {
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (int kind = 0; kind < KINDS; kind++) {
        pthread_mutexattr_t attributes;
        pthread_mutexattr_init(&attributes);
        pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
        pthread_mutexattr_setprotocol(&attributes, PTHREAD_PRIO_INHERIT);
        pthread_mutexattr_settype(&attributes, types[kind % 3]);
        pthread_mutexattr_setrobust(&attributes, kind / 3);
        assert(pthread_mutex_init(&shared->mutexes[kind], &attributes) == 0);
    }
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
    pthread_condattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_cond_init(&shared->all_here, &attributes);

    for (int i = 0; i < PROCESSES; i++) {
        if (fork() == 0) {
            pthread_t other;
            assert(pthread_create(&other, NULL, count, NULL) == 0);
            dprintf(1, "process %d %d\n", i, getpid());
            sigaction(SIGALRM, &(struct sigaction){.sa_handler = ignore}, NULL);
            setitimer(ITIMER_REAL, &(struct itimerval){{0, 3000}, {0, 3000}}, NULL);
            count(NULL);
            return pthread_join(other, NULL);
        }
    }
    for (long shown = 0; !shared->stops; usleep(10000))
        if (shared->rounds > shown + 1)
            dprintf(1, "round %ld\n", shown = shared->rounds);
    for (int status; wait(&status) > 0;)
        assert(status == 0);
    for (int kind = 0; kind < KINDS; kind++)
        assert(shared->counts[kind] == shared->rounds * THREADS * TIMES);
    dprintf(1, "exact\n");
    return 0;
}
