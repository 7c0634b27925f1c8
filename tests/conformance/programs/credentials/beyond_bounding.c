// A capability that is permitted, but no longer in the bounding set.
//
// expect: moves
// as: root
#include "state.h"
#include <linux/capability.h>

int main(void)
{
	struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
	struct __user_cap_data_struct got[2];
	must(prctl(PR_CAPBSET_DROP, CAP_NET_RAW, 0, 0, 0));
	while (turn()) {
		must(syscall(SYS_capget, &header, got));
		same("permitted CAP_NET_RAW", got[0].permitted >> CAP_NET_RAW & 1, 1);
		same("bounding CAP_NET_RAW", prctl(PR_CAPBSET_READ, CAP_NET_RAW), 0);
	}
}
