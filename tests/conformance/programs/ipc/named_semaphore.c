// A POSIX named semaphore (sem_overview(7)).
//
// expect: moves
#include "state.h"
#include <semaphore.h>

int main(void)
{
	char name[40];
	int value;
	snprintf(name, sizeof name, "/conformance-%d", getpid());
	sem_t *semaphore = sem_open(name, O_CREAT, 0600, 3);
	sem_unlink(name);
	while (turn()) {
		sem_wait(semaphore);
		sem_getvalue(semaphore, &value);
		same("its value", value, 2);
		sem_post(semaphore);
	}
}
