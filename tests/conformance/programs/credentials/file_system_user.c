// A user of its own for files (setfsuid(2)).
//
// expect: moves
// as: root
#include "state.h"
#include <sys/fsuid.h>

int main(void)
{
	setfsuid(1234);
	setfsgid(1235);
	while (turn()) {
		same("the user for files", setfsuid(-1), 1234);
		same("the group for files", setfsgid(-1), 1235);
	}
}
