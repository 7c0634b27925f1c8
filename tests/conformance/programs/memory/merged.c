// The kernel may merge equal pages of the whole process (PR_SET_MEMORY_MERGE).
//
// expect: moves
// needs: Linux 6.4 with CONFIG_KSM
#include "state.h"

int main(void)
{
	if (prctl(67, 1, 0, 0, 0))
		absent("PR_SET_MEMORY_MERGE: %s", strerror(errno));
	while (turn())
		same("they may be merged", prctl(68, 0, 0, 0, 0), 1);
}
