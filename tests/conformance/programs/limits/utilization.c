// The least and the greatest utilization that the scheduler assumes (SCHED_FLAG_UTIL_CLAMP).
//
// expect: moves
// as: root
// needs: a kernel with CONFIG_UCLAMP_TASK
#include "state.h"

struct attributes { uint32_t size, policy; uint64_t flags; int32_t nice; uint32_t priority; uint64_t runtime, deadline, period; uint32_t least, greatest; };

int main(void)
{
	struct attributes want = {.size = sizeof want, .flags = 0x60, .least = 100, .greatest = 500}, got;
	if (syscall(SYS_sched_setattr, 0, &want, 0))
		absent("utilization clamps: %s", strerror(errno));
	while (turn()) {
		must(syscall(SYS_sched_getattr, 0, &got, sizeof got, 0));
		same("the least", got.least, 100);
		same("the greatest", got.greatest, 500);
	}
}
