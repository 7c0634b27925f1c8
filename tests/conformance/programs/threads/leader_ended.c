// A process whose first thread has ended, while others go on.
//
// expect: refused: the first thread has ended while others run
#include "state.h"

/* The state of the first thread, as in ps(1). */
static char state_of_leader(void)
{
	char text[100] = "";
	int file = must(open("/proc/self/stat", O_RDONLY));
	must(read(file, text, sizeof text - 1));
	close(file);
	char *name_end = strrchr(text, ')');
	return name_end ? name_end[2] : '?';
}

static void *thread(void *x)
{
	while (state_of_leader() != 'Z')
		pause_ms(1);
	while (turn())
		same("the process", getpid() != gettid(), 1);
	return x;
}

int main(void)
{
	pthread_t t;
	pthread_create(&t, 0, thread, 0);
	pthread_exit(0);
}
