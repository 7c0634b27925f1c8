// Threads with users of their own, as file servers have them.
//
// expect: moves
// as: root
#include "state.h"

static void *thread(void *x)
{
	must(syscall(SYS_setresuid, 1234, 1234, 0));
	*(volatile int *)x = 1;
	for (;; pause_ms(20))
		if (syscall(SYS_geteuid) != 1234)
			wrong("the thread's user is %ld", syscall(SYS_geteuid));
}

int main(void)
{
	static volatile int ready;
	pthread_t t;
	pthread_create(&t, 0, thread, (void *)&ready);
	while (!ready)
		pause_ms(1);
	while (turn())
		same("the user of the first thread", syscall(SYS_geteuid), 0);
}
