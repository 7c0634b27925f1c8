// How long written data is expected to live (F_SET_RW_HINT).
//
// expect: moves
// with: shared files
#include "state.h"

int main(void)
{
	int file = must(open("file", O_RDWR | O_CREAT, 0600));
	uint64_t hint = 3, got;
	must(fcntl(file, 1036, &hint));
	while (turn()) {
		must(fcntl(file, 1035, &got));
		same("the hint", got, 3);
	}
}
