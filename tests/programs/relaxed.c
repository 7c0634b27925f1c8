// Three processes write neighbouring bytes of the same release-consistent pages, until a file "stop" appears.
// Each must always see its own writes, and after a barrier or under the mutex those of the others. Prints "exact" if so.

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define MADV_RELEASE_CONSISTENCY 0x64750001
#define PROCESSES 3
#define BYTES 8000
#define STEPS 101

struct locks {
    pthread_barrier_t barrier;
    pthread_mutex_t mutex;
};

struct data {
    long sections, stops;
    unsigned char bytes[BYTES];
};

static void *shared(size_t bytes) {
    return mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
}

int main(void) {
    struct locks *locks = shared(sizeof *locks);
    volatile struct data *data = shared(sizeof *data);
    if (madvise((void *)data, sizeof *data, MADV_RELEASE_CONSISTENCY))
        return perror("madvise"), 1;
    pthread_barrierattr_t barrier;
    pthread_barrierattr_init(&barrier);
    pthread_barrierattr_setpshared(&barrier, PTHREAD_PROCESS_SHARED);
    pthread_barrier_init(&locks->barrier, &barrier, PROCESSES);
    pthread_mutexattr_t mutex;
    pthread_mutexattr_init(&mutex);
    pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
    pthread_mutex_init(&locks->mutex, &mutex);
    int own = PROCESSES - 1, wrong = 0, stops = 0;
    while (own > 0 && fork())
        own--;
    dprintf(1, "process %d %d\n", own, getpid());
    for (long round = 1; !stops; round++) {
        for (int step = 0; step < STEPS; step++) {
            for (int at = own; at < BYTES; at += PROCESSES)
                data->bytes[at]++;
            usleep(20);
        }
        pthread_mutex_lock(&locks->mutex);
        data->sections++;
        data->stops |= access("stop", F_OK) == 0;
        pthread_mutex_unlock(&locks->mutex);
        pthread_barrier_wait(&locks->barrier);
        for (int at = 0; at < BYTES; at++)
            wrong |= data->bytes[at] != (unsigned char)(round * STEPS);
        wrong |= data->sections != round * PROCESSES;
        stops = data->stops;
        pthread_barrier_wait(&locks->barrier);
        if (own == 0 && round % 10 == 0)
            dprintf(1, "round %ld\n", round);
    }
    for (int status; wait(&status) > 0;)
        wrong |= status != 0;
    if (own == 0)
        puts(wrong ? "WRONG" : "exact");
    return wrong;
}
