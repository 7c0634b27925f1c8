// A network namespace that only one thread is in.
//
// expect: refused: namespaces of its own: network
// as: root
#include "state.h"
#include <sched.h>

static volatile int ready;
static void *thread(void *unused)
{
	must(unshare(CLONE_NEWNET));
	for (ready = 1;;)
		pause();
	return unused;
}

int main(void)
{
	pthread_t one;
	pthread_create(&one, 0, thread, 0);
	while (!ready)
		pause_ms(1);
	while (turn())
		;
}
