// A mutex and a condition variable that two processes share.
//
// expect: moves
// with: tree
#include "state.h"

struct shared {
	pthread_mutex_t mutex;
	pthread_cond_t changed;
	long number;
};

int main(void)
{
	struct shared *s = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
	pthread_mutexattr_t mutex;
	pthread_condattr_t condition;
	pthread_mutexattr_init(&mutex), pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
	pthread_condattr_init(&condition), pthread_condattr_setpshared(&condition, PTHREAD_PROCESS_SHARED);
	pthread_mutex_init(&s->mutex, &mutex), pthread_cond_init(&s->changed, &condition);
	int is_child = !fork();
	pthread_mutex_lock(&s->mutex);
	// The parent makes the number odd, the child makes it even.
	while (is_child || turn()) {
		while (s->number % 2 != is_child)
			pthread_cond_wait(&s->changed, &s->mutex);
		s->number++;
		pthread_cond_broadcast(&s->changed);
	}
}
