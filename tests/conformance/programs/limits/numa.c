// The memory policy of a process (set_mempolicy(2)).
//
// expect: moves
#include "state.h"

int main(void)
{
	unsigned long node = 1, got;
	int policy;
	must(syscall(SYS_set_mempolicy, 3, &node, 64)); // interleave
	while (turn()) {
		must(syscall(SYS_get_mempolicy, &policy, &got, 64, 0, 0));
		same("the policy", policy, 3);
		same("its nodes", got, 1);
	}
}
