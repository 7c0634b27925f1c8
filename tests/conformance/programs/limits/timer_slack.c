// How exact timers are (PR_SET_TIMERSLACK).
//
// expect: moves
#include "state.h"

int main(void)
{
	must(prctl(PR_SET_TIMERSLACK, 1234567));
	while (turn())
		same("the timer slack", prctl(PR_GET_TIMERSLACK), 1234567);
}
