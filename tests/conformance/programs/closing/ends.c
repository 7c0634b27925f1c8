// Pipes and socket pairs whose other end sees each close(2) at once.
//
// expect: moves
#include "closing.h"

static int kept[OBJECTS];

static int make(int index)
{
	int ends[2];
	must(index % 4 < 2 ? pipe2(ends, O_NONBLOCK) : socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends));
	kept[index] = ends[index % 2];
	return ends[1 - index % 2];
}

static void check(int index)
{
	char byte = 0;
	if (index % 2)
		at_once("the error of a write", write(kept[index], &byte, 1) < 0 ? errno : 0, EPIPE);
	else
		at_once("the end of the file", read(kept[index], &byte, 1), 0);
	close(kept[index]);
}

int main(void)
{
	signal(SIGPIPE, SIG_IGN);
	while (turn())
		keep_closing(make, check);
}
