// futex(2) that waits, without a limit, with one, and for several at once (futex_waitv(2)).
//
// expect: moves
#include "state.h"
#include <linux/futex.h>

static volatile int word, returned;
static void *plain(void *x) { syscall(SYS_futex, &word, FUTEX_WAIT, 0, 0, 0, 0); return (void *)(returned |= 1, x); }
static void *limited(void *x)
{
	syscall(SYS_futex, &word, FUTEX_WAIT | FUTEX_PRIVATE_FLAG, 0, &(struct timespec){1000, 0}, 0, 0);
	return (void *)(returned |= 2, x);
}
static void *several(void *x)
{
	struct { uint64_t value, address; uint32_t flags, reserved; } waiters[2] = {{0, (uint64_t)&word, 2, 0}, {0, (uint64_t)&returned, 2, 0}};
	if (syscall(449, waiters, 2, 0, 0, 0) < 0 && errno == ENOSYS)
		pause();
	return (void *)(returned |= 4, x);
}

int main(void)
{
	pthread_t thread;
	pthread_create(&thread, 0, several, 0);
	pthread_create(&thread, 0, plain, 0);
	pthread_create(&thread, 0, limited, 0);
	while (turn())
		same("which calls returned", returned, 0);
}
