// A POSIX message queue (mq_overview(7)).
//
// expect: moves
#include "state.h"
#include <mqueue.h>

int main(void)
{
	char name[40], got[100];
	unsigned priority;
	snprintf(name, sizeof name, "/conformance-%d", getpid());
	mqd_t queue = must(mq_open(name, O_RDWR | O_CREAT | O_NONBLOCK, 0600, &(struct mq_attr){.mq_maxmsg = 4, .mq_msgsize = 100}));
	mq_unlink(name);
	must(mq_send(queue, "low", 3, 1));
	while (turn()) {
		must(mq_send(queue, "high", 4, 9));
		same("the length of the first message", mq_receive(queue, got, sizeof got, &priority), 4);
		same("its priority", priority, 9);
	}
}
