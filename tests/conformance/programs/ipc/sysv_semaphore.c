// System V semaphores.
//
// expect: moves
#include "state.h"
#include <sys/sem.h>

int main(void)
{
	int id = must(semget(IPC_PRIVATE, 2, 0600 | IPC_CREAT));
	must(semctl(id, 0, SETVAL, 5));
	while (turn()) {
		same("its value", semctl(id, 0, GETVAL), 5);
		must(semop(id, &(struct sembuf){0, -1, SEM_UNDO}, 1));
		same("its value after a take", semctl(id, 0, GETVAL), 4);
		must(semop(id, &(struct sembuf){0, 1, SEM_UNDO}, 1));
	}
}
