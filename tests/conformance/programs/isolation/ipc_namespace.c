// An IPC namespace of its own, and open files of /proc that show it.
//
// expect: moves
// as: root
#include "state.h"
#include <sched.h>
#include <sys/msg.h>

static void shows(int file, const char *part)
{
	char text[1024] = {0};
	must(pread(file, text, sizeof text - 1, 0));
	if (!strstr(text, part))
		wrong("an open file lacks %s: %s", part, text);
}

static int setting(const char *path, const char *value)
{
	int file = must(open(path, O_WRONLY));
	must(write(file, value, strlen(value)));
	close(file);
	return must(open(path, O_RDONLY));
}

int main(void)
{
	struct stat nest, own;
	must(unshare(CLONE_NEWIPC));
	int messages = setting("/proc/sys/kernel/msgmax", "777");
	int semaphores = setting("/proc/sys/kernel/sem", "778 32000 500 128");
	int memory = setting("/proc/sys/kernel/shmmni", "779");
	int queues = setting("/proc/sys/fs/mqueue/msg_max", "780");
	must(msgget(781781, IPC_CREAT | 0600));
	// A nest has the kernel's lists in a subdirectory.
	int list = must(open(access("/proc/sysvipc/local", F_OK) ? "/proc/sysvipc/msg" : "/proc/sysvipc/local/msg", O_RDONLY));
	while (turn()) {
		shows(list, "781781");
		shows(messages, "777");
		shows(semaphores, "778");
		shows(memory, "779");
		shows(queues, "780");
		must(stat("/proc/1/ns/ipc", &nest));
		must(stat("/proc/self/ns/ipc", &own));
		same("being in the namespace of the nest", own.st_ino == nest.st_ino, 0);
		struct msginfo info;
		must(msgctl(0, IPC_INFO, (void *)&info));
		same("the limit", info.msgmax, 777);
	}
}
