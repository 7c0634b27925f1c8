// Memory that was writable never becomes executable (PR_SET_MDWE).
//
// expect: moves
#include "state.h"

int main(void)
{
	must(prctl(65, 1, 0, 0, 0));
	while (turn())
		same("the rule", prctl(66, 0, 0, 0, 0), 1);
}
