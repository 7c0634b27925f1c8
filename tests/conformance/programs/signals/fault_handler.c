// A handler of SIGSEGV that gives the page that was missing, as garbage collectors do it.
//
// expect: moves
#include "state.h"

static char *room;
static volatile int faults;
static void fault(int signal, siginfo_t *info, void *context)
{
	char *page = (char *)((unsigned long)info->si_addr & ~4095ul);
	if (page < room || page >= room + (4096 << 12))
		_exit(9);
	mprotect(page, 4096, PROT_READ | PROT_WRITE);
	faults++;
}

int main(void)
{
	room = must(mmap(0, 4096 << 12, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	must(sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = fault, .sa_flags = SA_SIGINFO}, 0));
	for (int n = 0; turn() && n < 4096; n++) {
		room[n * 4096l + 5] = n;
		same("the faults so far", faults, n + 1);
		same("an older page", room[n / 2 * 4096l + 5], (char)(n / 2));
	}
}
