// Threads that wait for a mutex, a read-write lock, a join and a barrier.
//
// expect: moves
#include "state.h"

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_rwlock_t lock = PTHREAD_RWLOCK_INITIALIZER;
static pthread_barrier_t barrier;
static volatile int passed;
static void *locks(void *x) { return pthread_mutex_lock(&mutex), passed |= 1, x; }
static void *reads(void *x) { return pthread_rwlock_rdlock(&lock), passed |= 2, x; }
static void *meets(void *x) { return pthread_barrier_wait(&barrier), passed |= 4, x; }
static void *joins(void *x) { return pthread_join(*(pthread_t *)x, 0), passed |= 8, x; }

int main(void)
{
	pthread_t threads[4];
	pthread_mutex_lock(&mutex);
	pthread_rwlock_wrlock(&lock);
	pthread_barrier_init(&barrier, 0, 2);
	pthread_create(&threads[0], 0, locks, 0);
	pthread_create(&threads[1], 0, reads, 0);
	pthread_create(&threads[2], 0, meets, 0);
	pthread_create(&threads[3], 0, joins, &threads[0]);
	while (turn())
		same("who got past its lock", passed, 0);
}
