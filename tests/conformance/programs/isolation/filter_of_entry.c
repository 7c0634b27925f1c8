// A seccomp filter that would kill the process's entry at home for what an entry does.
//
// expect: refused: seccomp filter forbids rt_sigtimedwait
#include "state.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>

static void forbid(int call)
{
	struct sock_filter code[] = {
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_KILL_PROCESS),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
	};
	struct sock_fprog program = {4, code};
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	must(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program, 0, 0));
}

int main(void)
{
	forbid(SYS_rt_sigtimedwait);
	while (turn())
		same("the mode", prctl(PR_GET_SECCOMP, 0, 0, 0, 0), 2);
}
