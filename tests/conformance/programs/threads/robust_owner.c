// A thread that holds a robust mutex while it moves, and then ends.
//
// expect: moves
#include "state.h"

static pthread_mutex_t mutex;
static pthread_barrier_t barrier;
static volatile int go_on = 1;
static void *owner(void *x)
{
	pthread_mutex_lock(&mutex);
	pthread_barrier_wait(&barrier);
	while (go_on)
		pause_ms(5);
	return x;
}

int main(void)
{
	pthread_mutexattr_t robust;
	pthread_mutexattr_init(&robust);
	pthread_mutexattr_setrobust(&robust, PTHREAD_MUTEX_ROBUST);
	pthread_mutex_init(&mutex, &robust);
	pthread_barrier_init(&barrier, 0, 2);
	pthread_t t;
	for (unsigned long n; (n = turn());) {
		if (n % 10 == 1) {
			go_on = 1;
			pthread_create(&t, 0, owner, 0);
			pthread_barrier_wait(&barrier);
		}
		if (n % 10 == 0) {
			go_on = 0;
			pthread_join(t, 0);
			same("what the next one is told", pthread_mutex_lock(&mutex), EOWNERDEAD);
			pthread_mutex_consistent(&mutex);
			pthread_mutex_unlock(&mutex);
		}
	}
}
