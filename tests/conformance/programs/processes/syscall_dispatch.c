// System calls that the program answers itself (PR_SET_SYSCALL_USER_DISPATCH), while its selector allows calls.
//
// expect: moves
#include "state.h"

static volatile char selector; // 0: allow
static volatile int caught;
static void answer(int signal, siginfo_t *info, void *context) { selector = 0, caught++; }

int main(void)
{
	signal(SIGSYS, SIG_DFL);
	must(sigaction(SIGSYS, &(struct sigaction){.sa_sigaction = answer, .sa_flags = SA_SIGINFO}, 0));
	must(prctl(59, 1, 0, 0, &selector));
	while (turn()) {
		int before = caught;
		selector = 1; // block
		syscall(SYS_getpid);
		selector = 0;
		same("the calls that the program answered", caught, before + 1);
	}
}
