// Watches of epoll that end when a second thread closes their descriptors.
//
// expect: moves
#include "closing.h"
#include <sys/epoll.h>
#include <sys/eventfd.h>

static int set;

static int watch(int index)
{
	int counter = must(eventfd(1, 0));
	struct epoll_event event = {EPOLLIN, {.u32 = index}};
	must(epoll_ctl(set, EPOLL_CTL_ADD, counter, &event));
	return counter;
}

static void check(int index)
{
	struct epoll_event event;
	if (index == 0)
		at_once("the events of closed descriptors", epoll_wait(set, &event, 1, 0), 0);
}

static void *work(void *unused)
{
	while (turn())
		keep_closing(watch, check);
	return unused;
}

int main(void)
{
	pthread_t thread;
	set = must(epoll_create1(0));
	pthread_create(&thread, NULL, work, NULL);
	pthread_join(thread, NULL);
}
