// Deadline scheduling (SCHED_DEADLINE).
//
// expect: moves
// as: root
#include "state.h"

struct attributes { uint32_t size, policy; uint64_t flags; int32_t nice; uint32_t priority; uint64_t runtime, deadline, period; };

int main(void)
{
	struct attributes want = {sizeof want, 6, 0, 0, 0, 5000000, 50000000, 100000000}, got;
	must(syscall(SYS_sched_setattr, 0, &want, 0));
	while (turn()) {
		must(syscall(SYS_sched_getattr, 0, &got, sizeof got, 0));
		same("the policy", got.policy, 6);
		same("the run time", got.runtime, want.runtime);
		same("the period", got.period, want.period);
	}
}
