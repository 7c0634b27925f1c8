/* Asks for the numbers of its directory in all ways, again and again, until the file in its argument exists. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

#define SAME(call) assert((call) == 0 && now.st_dev == first.st_dev && now.st_ino == first.st_ino)

static void *idle(void *unused)
{
	for (;;)
		pause();
}

int main(int count, char **words)
{
	struct stat first, now;
	struct statfs type, later;
	pthread_t thread;
	int fd = open(".", O_RDONLY);
	assert(!fstat(fd, &first) && !fstatfs(fd, &type) && !pthread_create(&thread, 0, idle, 0));
	puts("ready"), fflush(stdout);
	for (int is_last = 0; !is_last;) {
		is_last = !access(words[1], F_OK);
		SAME(stat(".", &now));
		SAME(lstat(".", &now));
		SAME(fstat(fd, &now));
		SAME(fstatat(fd, ".", &now, 0));
		SAME(syscall(SYS_fstat, fd, &now));
		assert(!statfs(".", &later) && later.f_type == type.f_type);
		assert(!fstatfs(fd, &later) && later.f_type == type.f_type);
	}
	assert(!pthread_cancel(thread) && !pthread_join(thread, 0));
	puts("the same");
}
