// Ports and abstract names that are bound again right after close(2).
//
// expect: moves
#include "closing.h"
#include <netinet/in.h>
#include <sys/un.h>

// No other program of the area has a port, and the kernel chooses none below 32768.
static int first_port;

static int bind_one(int index)
{
	struct sockaddr_in port = {AF_INET, htons(first_port + index), {htonl(INADDR_LOOPBACK)}, {0}};
	struct sockaddr_un name = {AF_UNIX, ""};
	snprintf(name.sun_path + 1, sizeof name.sun_path - 1, "closing-%d-%d", getpid(), index);
	int is_unix = index % 3 == 0, type = index % 3 == 1 ? SOCK_DGRAM : SOCK_STREAM;
	int made = must(socket(is_unix ? AF_UNIX : AF_INET, type, 0));
	int result = is_unix ? bind(made, (void *)&name, sizeof name) : bind(made, (void *)&port, sizeof port);
	at_once("the error of a bind", result ? errno : 0, 0);
	if (!result && index % 3 == 2)
		must(listen(made, 1));
	return made;
}

int main(void)
{
	first_port = 10000 + getpid() % 2500 * OBJECTS;
	while (turn())
		keep_closing(bind_one, NULL);
}
