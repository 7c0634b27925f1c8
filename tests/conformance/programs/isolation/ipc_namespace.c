// An IPC namespace of its own, without objects.
//
// expect: moves
// as: root
#include "state.h"
#include <sched.h>
#include <sys/msg.h>

int main(void)
{
	struct stat nest, own;
	must(unshare(CLONE_NEWIPC));
	int limit = must(open("/proc/sys/kernel/msgmax", O_WRONLY));
	must(write(limit, "777", 3));
	close(limit);
	while (turn()) {
		must(stat("/proc/1/ns/ipc", &nest));
		must(stat("/proc/self/ns/ipc", &own));
		same("being in the namespace of the nest", own.st_ino == nest.st_ino, 0);
		struct msginfo info;
		must(msgctl(0, IPC_INFO, (void *)&info));
		same("the limit", info.msgmax, 777);
	}
}
