// Mutexes, condition variables, barriers and read-write locks between threads.
//
// expect: moves
#include "state.h"

enum { THREADS = 4 };
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t changed = PTHREAD_COND_INITIALIZER;
static pthread_rwlock_t lock = PTHREAD_RWLOCK_INITIALIZER;
static pthread_barrier_t barrier;
static long round_, counts[THREADS];

static void *thread(void *x)
{
	for (long seen = 0;; seen++) {
		pthread_mutex_lock(&mutex);
		while (round_ == seen)
			pthread_cond_wait(&changed, &mutex);
		pthread_mutex_unlock(&mutex);
		pthread_rwlock_wrlock(&lock);
		counts[(long)x]++;
		pthread_rwlock_unlock(&lock);
		pthread_barrier_wait(&barrier);
	}
}

int main(void)
{
	pthread_t t;
	pthread_barrier_init(&barrier, 0, THREADS + 1);
	for (long i = 0; i < THREADS; i++)
		pthread_create(&t, 0, thread, (void *)i);
	while (turn()) {
		pthread_mutex_lock(&mutex);
		round_++;
		pthread_cond_broadcast(&changed);
		pthread_mutex_unlock(&mutex);
		pthread_barrier_wait(&barrier);
		pthread_rwlock_rdlock(&lock);
		for (int i = 0; i < THREADS; i++)
			same("the rounds of a thread", counts[i], round_);
		pthread_rwlock_unlock(&lock);
	}
}
