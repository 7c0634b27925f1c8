// Two processes that synchronise by everything that POSIX offers between processes.
//
// locks TIMES: waits for a line on the standard input first, so that one of them can move away. Prints a line for each
// kind: its name, how often it was used, and the time for each in microseconds.

#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

// Each part has pages of its own.
struct shared {
    _Alignas(4096) pthread_mutex_t mutex;
    long count;
    _Alignas(4096) sem_t ping;
    _Alignas(4096) sem_t pong;
    _Alignas(4096) pthread_cond_t turned;
    pthread_mutex_t turn_mutex;
    long turn;
    _Alignas(4096) pthread_barrier_t barrier;
    _Alignas(4096) pthread_rwlock_t rwlock;
    long written;
};

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1e6 + t.tv_nsec / 1e3;
}

int main(int argc, char **argv) {
    int times = atoi(argv[1]);
    (void)argc;
    struct shared *s = mmap(NULL, sizeof *s, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    pthread_mutexattr_t mutex;
    pthread_mutexattr_init(&mutex);
    pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
    pthread_mutex_init(&s->mutex, &mutex);
    pthread_mutex_init(&s->turn_mutex, &mutex);
    pthread_condattr_t cond;
    pthread_condattr_init(&cond);
    pthread_condattr_setpshared(&cond, PTHREAD_PROCESS_SHARED);
    pthread_cond_init(&s->turned, &cond);
    pthread_barrierattr_t barrier;
    pthread_barrierattr_init(&barrier);
    pthread_barrierattr_setpshared(&barrier, PTHREAD_PROCESS_SHARED);
    pthread_barrier_init(&s->barrier, &barrier, 2);
    pthread_rwlockattr_t rwlock;
    pthread_rwlockattr_init(&rwlock);
    pthread_rwlockattr_setpshared(&rwlock, PTHREAD_PROCESS_SHARED);
    pthread_rwlock_init(&s->rwlock, &rwlock);
    sem_init(&s->ping, 1, 0);
    sem_init(&s->pong, 1, 0);
    setvbuf(stdout, NULL, _IOLBF, 0);
    int child = fork(), own = child == 0;
    if (!own) {
        printf("child %d\n", child);
        getchar();
    }
    pthread_barrier_wait(&s->barrier);
    double start = now();
#define DONE(name, count)                                                                                              \
    pthread_barrier_wait(&s->barrier);                                                                                 \
    if (!own)                                                                                                          \
        printf("%s %ld %.0f\n", name, (long)(count), (now() - start) / times);                                         \
    pthread_barrier_wait(&s->barrier);                                                                                 \
    start = now()
    for (int i = 0; i < times; i++) {
        pthread_mutex_lock(&s->mutex);
        long count = s->count;
        for (volatile int spin = 0; spin < 100; spin++)
            ;
        s->count = count + 1;
        pthread_mutex_unlock(&s->mutex);
    }
    DONE("mutex", s->count);
    for (int i = 0; i < times; i++) {
        sem_post(own ? &s->ping : &s->pong);
        sem_wait(own ? &s->pong : &s->ping);
    }
    DONE("semaphore", times);
    for (int i = 0; i < times; i++) {
        pthread_mutex_lock(&s->turn_mutex);
        while (s->turn % 2 != own)
            pthread_cond_wait(&s->turned, &s->turn_mutex);
        s->turn++;
        pthread_cond_signal(&s->turned);
        pthread_mutex_unlock(&s->turn_mutex);
    }
    DONE("condition", s->turn);
    for (int i = 0; i < times; i++)
        pthread_barrier_wait(&s->barrier);
    DONE("barrier", times);
    for (int i = 0; i < times; i++) {
        pthread_rwlock_rdlock(&s->rwlock);
        pthread_rwlock_unlock(&s->rwlock);
        pthread_rwlock_wrlock(&s->rwlock);
        s->written++;
        pthread_rwlock_unlock(&s->rwlock);
    }
    DONE("rwlock", s->written);
    if (!own) {
        waitpid(child, NULL, 0);
        printf("done\n");
    }
    return 0;
}
