// Whether other processes of its user may look into a process (PR_SET_DUMPABLE).
//
// expect: moves
#include "state.h"

int main(void)
{
	must(prctl(PR_SET_DUMPABLE, 0));
	while (turn())
		same("dumpable", prctl(PR_GET_DUMPABLE), 0);
}
