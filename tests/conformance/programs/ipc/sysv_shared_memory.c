// System V shared memory.
//
// expect: moves
#include "state.h"
#include <sys/shm.h>

int main(void)
{
	int id = must(shmget(IPC_PRIVATE, 8192, 0600 | IPC_CREAT));
	volatile unsigned long *one = must(shmat(id, 0, 0)), *two = must(shmat(id, 0, 0)), n = 0;
	struct shmid_ds about;
	while (turn()) {
		*one = ++n;
		same("what the other attachment shows", *two, n);
		must(shmctl(id, IPC_STAT, &about));
		same("how many are attached", about.shm_nattch, 2);
	}
}
