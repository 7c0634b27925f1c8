// A seccomp filter whose calls another process answers: a nest has one of its own, and the kernel allows no second.
//
// expect: forbidden in a nest
#include "state.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>

int main(void)
{
	struct sock_filter code[] = {BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)};
	struct sock_fprog filter = {1, code};
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	while (turn()) {
		same("the answer", syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter), -1);
		same("the error", errno, EBUSY);
	}
}
