// Speculative execution that a process has forbidden itself (PR_SET_SPECULATION_CTRL).
//
// expect: moves
// needs: a processor and a kernel that let a process choose
#include "state.h"

int main(void)
{
	if (prctl(PR_SET_SPECULATION_CTRL, 0, 4, 0, 0)) // speculative store bypass, disable
		absent("speculation control: %s", strerror(errno));
	while (turn())
		same("what is allowed", prctl(PR_GET_SPECULATION_CTRL, 0, 0, 0, 0) & 0xe, 4);
}
