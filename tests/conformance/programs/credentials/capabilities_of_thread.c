// A thread that has given up its capabilities, while the others keep them.
//
// expect: moves
// as: root
#include "state.h"
#include <linux/capability.h>

static volatile int ready;
static void *thread(void *x)
{
	struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
	struct __user_cap_data_struct none[2] = {{0}}, got[2];
	must(syscall(SYS_capset, &header, none));
	for (ready = 1;; pause_ms(20)) {
		must(syscall(SYS_capget, &header, got));
		if (got[0].permitted)
			wrong("the thread has capabilities %#x", got[0].permitted);
	}
}

int main(void)
{
	pthread_t t;
	pthread_create(&t, 0, thread, 0);
	while (!ready)
		pause_ms(1);
	while (turn())
		;
}
