// Thread-local storage, and the values of pthread_setspecific(3).
//
// expect: moves
#include "state.h"

static __thread long own = 5;
static pthread_key_t key;
static void *thread(void *x)
{
	own = (long)x;
	pthread_setspecific(key, x);
	for (;; pause_ms(20)) {
		same("the variable of a thread", own, (long)x);
		same("the value of a thread", (long)pthread_getspecific(key), (long)x);
	}
}

int main(void)
{
	pthread_t t;
	pthread_key_create(&key, 0);
	for (long i = 10; i < 14; i++)
		pthread_create(&t, 0, thread, (void *)i);
	while (turn())
		same("the variable of the first thread", own, 5);
}
