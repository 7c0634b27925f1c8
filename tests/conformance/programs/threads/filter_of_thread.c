// A seccomp filter that one thread has and the others have not.
//
// expect: moves
#include "state.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>

static volatile int ready;
static void *thread(void *x)
{
	struct sock_filter code[] = {
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_chroot, 0, 1),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EXDEV),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
	};
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	must(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){4, code}));
	for (ready = 1;; pause_ms(20))
		if (chroot("/") != -1 || errno != EXDEV)
			wrong("the filter is gone");
}

int main(void)
{
	pthread_t t;
	pthread_create(&t, 0, thread, 0);
	while (!ready)
		pause_ms(1);
	while (turn())
		;
}
