// A System V message queue.
//
// expect: moves
#include "state.h"
#include <sys/msg.h>

int main(void)
{
	struct { long type; char text[8]; } message = {3, "first"}, got;
	int id = must(msgget(IPC_PRIVATE, 0600 | IPC_CREAT));
	must(msgsnd(id, &message, 8, 0));
	while (turn()) {
		must(msgsnd(id, &message, 8, 0));
		same("the length of the oldest message", msgrcv(id, &got, 8, 0, IPC_NOWAIT), 8);
		same("its type", got.type, 3);
	}
}
