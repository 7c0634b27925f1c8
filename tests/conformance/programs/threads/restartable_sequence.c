// The area for restartable sequences (rseq(2)): it names the processor that a thread runs on.
//
// expect: moves
#include "state.h"
#include <sys/rseq.h>
#include <sched.h>

int main(void)
{
	struct rseq *area = (struct rseq *)((char *)__builtin_thread_pointer() + __rseq_offset);
	while (turn())
		for (int i = 0; i < 100; i++) {
			unsigned before = area->cpu_id, now;
			syscall(SYS_getcpu, &now, 0, 0);
			if (before != now && before == area->cpu_id)
				wrong("the area says processor %u, the kernel says %u", before, now);
		}
}
