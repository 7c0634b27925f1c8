// Memory barriers of all threads at once (membarrier(2)), for which a process registers.
//
// expect: moves
#include "state.h"
#include <linux/membarrier.h>

int main(void)
{
	must(syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0));
	while (turn())
		same("a barrier", syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0), 0);
}
