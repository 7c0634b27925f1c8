// Queued real-time signals: their order, their values and their sender.
//
// expect: moves
#include "state.h"

int main(void)
{
	sigset_t set;
	sigemptyset(&set), sigaddset(&set, SIGRTMIN + 1);
	sigprocmask(SIG_BLOCK, &set, 0);
	int sent = 0, taken = 0;
	for (; sent < 10; sent++)
		must(sigqueue(getpid(), SIGRTMIN + 1, (union sigval){sent}));
	for (; turn(); sent++) {
		siginfo_t info;
		must(sigqueue(getpid(), SIGRTMIN + 1, (union sigval){sent}));
		must(sigtimedwait(&set, &info, &(struct timespec){0}));
		same("its value", info.si_value.sival_int, taken++);
		same("its sender", info.si_pid, getpid());
	}
}
