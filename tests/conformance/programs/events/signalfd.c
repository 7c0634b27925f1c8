// A signalfd(2): signals that are read as data.
//
// expect: moves
#include "state.h"
#include <sys/signalfd.h>

int main(void)
{
	sigset_t set;
	sigemptyset(&set), sigaddset(&set, SIGUSR1);
	sigprocmask(SIG_BLOCK, &set, 0);
	int signals = must(signalfd(-1, &set, SFD_NONBLOCK));
	while (turn()) {
		struct signalfd_siginfo info = {0};
		kill(getpid(), SIGUSR1);
		same("its length", read(signals, &info, sizeof info), sizeof info);
		same("the signal", info.ssi_signo, SIGUSR1);
		same("its sender", info.ssi_pid, getpid());
	}
}
