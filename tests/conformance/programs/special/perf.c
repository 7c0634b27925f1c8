// A counter of perf_event_open(2).
//
// expect: refused: perf
// as: root
#include "state.h"
#include <linux/perf_event.h>

int main(void)
{
	struct perf_event_attr event = {.type = PERF_TYPE_SOFTWARE, .size = sizeof event, .config = PERF_COUNT_SW_TASK_CLOCK};
	int counter = must(syscall(SYS_perf_event_open, &event, 0, -1, -1, 0));
	uint64_t last = 0, now;
	for (; turn(); last = now) {
		must(read(counter, &now, sizeof now));
		same("it counts", now > last, 1);
	}
}
