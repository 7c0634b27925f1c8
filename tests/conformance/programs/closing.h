/* For programs that open and close all the time, and rely on each close(2) at once. */
#include "state.h"

/* How many objects are open at a time. */
#define OBJECTS 8

static long now_ms(void)
{
	struct timespec now;
	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* Like `same`. A reader of /proc/PID/fd that loses its CPU holds a description meanwhile, which is rare. A copy of a descriptor
 * would show in most looks. So the third such moment counts. */
static void at_once(const char *what, long got, long expected)
{
	static long last_ms, moments;
	if (got == expected)
		return;
	moments += now_ms() - last_ms > 50;
	last_ms = now_ms();
	if (moments > 2)
		same(what, got, expected);
}

/* Repeats `open_one`, close(2) and `check_one`, if any, for a turn. `open_one` returns the descriptor to close. */
static void keep_closing(int (*open_one)(int index), void (*check_one)(int index))
{
	for (long end = now_ms() + 80; now_ms() < end;) {
		int opened[OBJECTS];
		for (int index = 0; index < OBJECTS; index++)
			opened[index] = open_one(index);
		usleep(1000);
		for (int index = 0; index < OBJECTS; index++)
			must(close(opened[index]));
		/* Any reader of /proc/PID/fd, such as lsof(8), holds a description for some microseconds. */
		usleep(20);
		for (int index = 0; check_one && index < OBJECTS; index++)
			check_one(index);
	}
}
