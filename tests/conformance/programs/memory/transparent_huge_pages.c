// Transparent huge pages are switched off for the process (PR_SET_THP_DISABLE).
//
// expect: moves
#include "state.h"

int main(void)
{
	must(prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0));
	while (turn())
		same("switched off", prctl(PR_GET_THP_DISABLE, 0, 0, 0, 0), 1);
}
