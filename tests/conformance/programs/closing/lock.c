// Locks of flock(2) and F_OFD_SETLK that end with close(2), and are taken again at once.
//
// expect: moves
// with: own files
#include "closing.h"
#include <sys/file.h>

static int lock(int index)
{
	char name[] = {'a' + index, 0};
	int file = must(open(name, O_RDWR | O_CREAT, 0600));
	struct flock whole = {.l_type = F_WRLCK};
	int result = index % 2 ? flock(file, LOCK_EX | LOCK_NB) : fcntl(file, F_OFD_SETLK, &whole);
	at_once("the error of a lock", result ? errno : 0, 0);
	return file;
}

int main(void)
{
	while (turn())
		keep_closing(lock, NULL);
}
