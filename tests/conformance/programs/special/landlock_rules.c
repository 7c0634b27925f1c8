// A set of Landlock rules that is not in force.
//
// expect: refused: landlock
#include "state.h"

int main(void)
{
	unsigned long handled = 2;
	int rules = must(syscall(444, &handled, sizeof handled, 0));
	while (turn())
		same("it is open", fcntl(rules, F_GETFD) >= 0, 1);
}
