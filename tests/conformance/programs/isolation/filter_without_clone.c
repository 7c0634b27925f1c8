// A seccomp filter that kills the program for making a process or a thread.
//
// expect: moves
#include "state.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>

#define WORDS (1 << 19)
static volatile long memory[WORDS];

int main(void)
{
	struct sock_filter code[] = {
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_clone, 0, 1),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_KILL_PROCESS),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
	};
	must(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
	must(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){4, code}));
	for (long i = 0; i < WORDS; i++)
		memory[i] = i;
	for (long turns = 0; turn(); turns++) {
		long differing = 0;
		for (long i = 0; i < WORDS; i += 256)
			differing += memory[i]++ != i + turns;
		same("the wrong words", differing, 0);
	}
}
