// A memory policy for a range of addresses (mbind(2)).
//
// expect: moves
#include "state.h"

int main(void)
{
	unsigned long node = 1, got;
	int policy;
	char *page = must(mmap(0, 1 << 20, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	must(syscall(SYS_mbind, page, 1 << 20, 2, &node, 64, 0)); // bind
	while (turn()) {
		must(syscall(SYS_get_mempolicy, &policy, &got, 64, page, 2)); // of this address
		same("the policy", policy, 2);
		same("its nodes", got, 1);
	}
}
