// Programs that are started gain no rights (PR_SET_NO_NEW_PRIVS).
//
// expect: moves
#include "state.h"

int main(void)
{
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	while (turn())
		same("no new privileges", prctl(PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0), 1);
}
