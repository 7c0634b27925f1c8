// A mutex with priority inheritance, which the kernel knows the owner of.
//
// expect: moves
#include "state.h"

static pthread_mutex_t mutex;
static volatile long entered;
static void *thread(void *x)
{
	for (;;) {
		pthread_mutex_lock(&mutex);
		entered++;
		pthread_mutex_unlock(&mutex);
		pause_ms(1);
	}
}

int main(void)
{
	pthread_t t;
	pthread_mutexattr_t inherits;
	pthread_mutexattr_init(&inherits);
	pthread_mutexattr_setprotocol(&inherits, PTHREAD_PRIO_INHERIT);
	pthread_mutex_init(&mutex, &inherits);
	pthread_create(&t, 0, thread, 0);
	pthread_create(&t, 0, thread, 0);
	for (;;) {
		pthread_mutex_lock(&mutex);
		long before = entered;
		turn(); // the two others wait meanwhile
		same("who entered while the lock was held", entered, before);
		pthread_mutex_unlock(&mutex);
		for (int i = 0; i < 20000 && entered == before; i++)
			pause_ms(1);
		same("the others go on", entered > before, 1);
	}
}
