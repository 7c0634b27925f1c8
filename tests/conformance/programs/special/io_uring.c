// An io_uring: a nest's programs are refused one (EPERM), and use other calls instead.
//
// expect: forbidden in a nest
#include "state.h"

int main(void)
{
	while (turn()) {
		uint32_t parameters[30] = {0};
		same("the answer", syscall(425, 4, parameters), -1);
		same("the error", errno, EPERM);
	}
}
