// Writable code from before PR_SET_MDWE.
//
// expect: moves
#include "state.h"

int main(void)
{
	must(mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	if (prctl(65 /* PR_SET_MDWE */, 1, 0, 0, 0))
		absent("PR_SET_MDWE: %s", strerror(errno));
	while (turn())
		same("PR_GET_MDWE", prctl(66, 0, 0, 0, 0), 1);
}
