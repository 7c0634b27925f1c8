// A lock that belongs to an open file description (F_OFD_SETLK).
//
// expect: moves
#include "state.h"

int main(void)
{
	int file = must(open("lock", O_RDWR | O_CREAT, 0600));
	struct flock lock = {.l_type = F_WRLCK, .l_start = 5, .l_len = 10};
	must(fcntl(file, F_OFD_SETLK, &lock));
	while (turn()) {
		int other = must(open("lock", O_RDWR));
		struct flock asked = {.l_type = F_RDLCK};
		must(fcntl(other, F_OFD_GETLK, &asked));
		same("the kind of the lock", asked.l_type, F_WRLCK);
		same("its start", asked.l_start, 5);
		same("its length", asked.l_len, 10);
		close(other);
	}
}
