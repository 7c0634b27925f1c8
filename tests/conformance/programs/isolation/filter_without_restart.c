// Threads that sleep under a seccomp filter which kills for restart_syscall(2).
//
// The kernel makes that call for a thread that was stopped in poll(2), nanosleep(2) or a timed futex wait.
// expect: moves
#include "state.h"
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stddef.h>

#define SLEEP_MS 130

static long long now_ms(void)
{
	struct timespec now;
	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

static void *sleeps(void *way)
{
	for (int word = 0;;) {
		struct timespec length = {0, SLEEP_MS * 1000000}, left;
		long long began = now_ms();
		if (way == (void *)0)
			same("poll", poll(0, 0, SLEEP_MS), 0);
		else if (way == (void *)1)
			same("nanosleep", syscall(SYS_nanosleep, &length, &left), 0);
		else if (way == (void *)2)
			same("a futex wait", syscall(SYS_futex, &word, FUTEX_WAIT_PRIVATE, 0, &length) ? errno : 0, ETIMEDOUT);
		else
			wrong("poll without a timeout has returned %d", poll(0, 0, -1));
		if (now_ms() - began < SLEEP_MS - 5)
			wrong("sleep %p has lasted %lld ms", way, now_ms() - began);
	}
	return 0;
}

int main(void)
{
	struct sock_filter code[] = {
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_restart_syscall, 0, 1),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_KILL_PROCESS),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
	};
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	must(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){4, code}));
	for (long way = 0; way < 4; way++)
		pthread_create(&(pthread_t){0}, 0, sleeps, (void *)way);
	while (turn())
		;
}
