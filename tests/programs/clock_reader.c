// Reads the clock without a pause, so that a stop mostly finds it in the vDSO. It ends if the clock goes back.
#include <time.h>

int main(void)
{
	struct timespec before = {0}, now;
	while (!clock_gettime(CLOCK_MONOTONIC, &now) && now.tv_sec >= before.tv_sec)
		before = now;
	return 1;
}
