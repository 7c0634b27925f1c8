// Capability sets: effective, permitted, inheritable, ambient, bounding.
//
// expect: moves
// as: root
#include "state.h"
#include <linux/capability.h>

int main(void)
{
	struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
	struct __user_cap_data_struct want[2] = {{1 << CAP_NET_RAW | 1 << CAP_KILL, 1 << CAP_NET_RAW | 1 << CAP_KILL | 1 << CAP_CHOWN, 1 << CAP_NET_RAW}}, got[2];
	must(prctl(PR_CAPBSET_DROP, CAP_SYS_BOOT, 0, 0, 0));
	must(syscall(SYS_capset, &header, want));
	must(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, CAP_NET_RAW, 0, 0));
	while (turn()) {
		must(syscall(SYS_capget, &header, got));
		same("effective", got[0].effective, want[0].effective);
		same("permitted", got[0].permitted, want[0].permitted);
		same("inheritable", got[0].inheritable, want[0].inheritable);
		same("ambient CAP_NET_RAW", prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_IS_SET, CAP_NET_RAW, 0, 0), 1);
		same("ambient CAP_KILL", prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_IS_SET, CAP_KILL, 0, 0), 0);
		same("bounding CAP_SYS_BOOT", prctl(PR_CAPBSET_READ, CAP_SYS_BOOT), 0);
	}
}
