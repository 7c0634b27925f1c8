// A robust mutex: whoever comes next learns that its owner has ended.
//
// expect: moves
#include "state.h"

static pthread_mutex_t mutex;
static void *owner(void *x) { return pthread_mutex_lock(&mutex), x; }

int main(void)
{
	pthread_mutexattr_t robust;
	pthread_mutexattr_init(&robust);
	pthread_mutexattr_setrobust(&robust, PTHREAD_MUTEX_ROBUST);
	pthread_mutex_init(&mutex, &robust);
	while (turn()) {
		pthread_t t;
		pthread_create(&t, 0, owner, 0);
		pthread_join(t, 0);
		same("what the next one is told", pthread_mutex_lock(&mutex), EOWNERDEAD);
		pthread_mutex_consistent(&mutex);
		pthread_mutex_unlock(&mutex);
	}
}
