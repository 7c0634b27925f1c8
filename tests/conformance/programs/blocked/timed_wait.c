// Calls with a time limit that is far away: futex(2), poll(2), sem_timedwait(3), recv(2) and read(2) with SO_RCVTIMEO, write(2) with SO_SNDTIMEO.
//
// expect: moves
#include "state.h"
#include <poll.h>
#include <semaphore.h>

static volatile int returned;
static void *condition(void *x)
{
	pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
	pthread_cond_t never = PTHREAD_COND_INITIALIZER;
	struct timespec late = {time(0) + 1000, 0};
	pthread_mutex_lock(&mutex);
	pthread_cond_timedwait(&never, &mutex, &late);
	return (void *)(returned |= 1, x);
}
static void *polls(void *x) { poll(0, 0, 1000000); return (void *)(returned |= 2, x); }
static void *semaphore(void *x)
{
	sem_t never;
	struct timespec late = {time(0) + 1000, 0};
	sem_init(&never, 0, 0);
	sem_timedwait(&never, &late);
	return (void *)(returned |= 4, x);
}
static char byte;
static int limited_socket(int option)
{
	int pair[2];
	socketpair(AF_UNIX, SOCK_STREAM, 0, pair);
	setsockopt(pair[0], SOL_SOCKET, option, &(struct timeval){1000, 0}, sizeof(struct timeval));
	return pair[0];
}
static void *receives(void *x) { recv(limited_socket(SO_RCVTIMEO), &byte, 1, 0); return (void *)(returned |= 8, x); }
static void *reads(void *x) { must(read(limited_socket(SO_RCVTIMEO), &byte, 1)); return (void *)(returned |= 16, x); }
static void *writes(void *x)
{
	static char block[4096];
	int full = limited_socket(SO_SNDTIMEO);
	while (write(full, block, sizeof block) == sizeof block)
		continue;
	return (void *)(returned |= 32, x);
}

int main(void)
{
	pthread_t thread;
	void *(*calls[])(void *) = {condition, polls, semaphore, receives, reads, writes};
	for (int i = 0; i < 6; i++)
		pthread_create(&thread, 0, calls[i], 0);
	while (turn())
		same("which calls returned", returned, 0);
}
