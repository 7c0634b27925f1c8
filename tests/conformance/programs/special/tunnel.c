// A network device of the program (TUN).
//
// expect: refused: tun
// as: root
// needs: /dev/net/tun
#include "state.h"

int main(void)
{
	int file = open("/dev/net/tun", O_RDWR);
	if (file < 0)
		absent("/dev/net/tun: %s", strerror(errno));
	while (turn())
		same("it is open", fcntl(file, F_GETFD) >= 0, 1);
}
