/* Two threads wait in calls that the freezer ends, until the first thread has read a line. The program gets no signal. */
#include "check.h"
#include <sys/epoll.h>

static int data[2], news[2];
static char bytes[200000];

static void *poller(void *unused)
{
	struct epoll_event event = {EPOLLIN};
	int epoll = SYS(epoll_create1(0));
	SYS(epoll_ctl(epoll, EPOLL_CTL_ADD, news[0], &event));
	EQ("the number of events", epoll_wait(epoll, &event, 1, -1), 1);
	return 0;
}

static void *writer(void *unused)
{
	EQ("the number of bytes written", write(data[1], bytes, sizeof bytes), sizeof bytes);
	return 0;
}

int main(void)
{
	static char got[1 << 16];
	pthread_t threads[2];
	SYS(pipe(data)), SYS(pipe(news));
	ready();
	/* The threads start after the move, so that only the freezer has ended their calls. */
	SYS(read(0, got, 1));
	pthread_create(&threads[0], 0, poller, 0);
	pthread_create(&threads[1], 0, writer, 0);
	say("waits\n");
	SYS(read(0, got, 1));
	SYS(write(news[1], "x", 1));
	for (size_t left = sizeof bytes; left;)
		left -= SYS(read(data[0], got, sizeof got));
	pthread_join(threads[0], 0), pthread_join(threads[1], 0);
	return finish();
}
