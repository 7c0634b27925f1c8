// Threads that are made, joined, detached and cancelled all the time.
//
// expect: moves
#include "state.h"

static volatile long cleaned;
static void clean(void *x) { __atomic_add_fetch(&cleaned, 1, __ATOMIC_SEQ_CST); }
static void *returns(void *x) { return x; }
static void *waits(void *x)
{
	pthread_cleanup_push(clean, 0);
	for (;;)
		pause();
	pthread_cleanup_pop(0);
	return x;
}

int main(void)
{
	for (long n; (n = turn());) {
		pthread_t one, two, three;
		void *result;
		pthread_create(&one, 0, returns, (void *)n);
		pthread_create(&two, 0, waits, 0);
		pthread_create(&three, 0, returns, 0);
		pthread_detach(three);
		pthread_join(one, &result);
		same("what a thread returned", (long)result, n);
		pthread_cancel(two);
		pthread_join(two, &result);
		same("it was cancelled", result == PTHREAD_CANCELED, 1);
		same("how many were cleaned up after", cleaned, n);
	}
}
