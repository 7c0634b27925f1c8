/* answers MB LOG [SECONDS]: a key-value server as its clients see it. A request is due every 250 us, whether or not the last one
 * was answered, so a stall delays all that queue behind it. A request checks three pages and changes a fourth; every tenth page
 * is hot and takes nine tenths of the accesses. Each 400 requests it writes "answers SLOWEST_MS LATER_THAN_20_MS UNIX_MS". */
#include "meter.h"

enum { EVERY_NS = 250000, LATE_NS = 20000000, PER_LINE = 400 };

static size_t pick(uint64_t *seed, size_t pages)
{
	uint64_t r = rnd(seed);
	size_t page = (r >> 32) % pages;
	return r % 10 ? page - page % 10 : page;
}

int main(int argc, char **argv)
{
	if (argc < 3)
		return fprintf(stderr, "usage: answers MB LOG [SECONDS]\n"), 2;
	size_t pages = strtoul(argv[1], 0, 10) * 256;
	volatile uint64_t *mem = filled(pages / 256);
	FILE *log = open_log(argv[2]);
	uint64_t seed = GOLDEN;
	fprintf(log, "ready %d\n", getpid());
	int64_t due = now_ns(), end = due + (int64_t)(1e9 * seconds_from(argc, argv, 3));
	while (due < end) {
		int64_t slowest = 0;
		int late = 0;
		for (int request = 0; request < PER_LINE; request++) {
			due += EVERY_NS;
			struct timespec at = {due / 1000000000, due % 1000000000};
			while (now_ns() < due)
				clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &at, 0);
			for (int reads = 0; reads < 3; reads++) {
				size_t p = pick(&seed, pages);
				if (mem[p * 512] != (p + 1) * GOLDEN)
					return fprintf(log, "corrupt %zu\n", p), 3;
			}
			mem[pick(&seed, pages) * 512 + 1]++;
			int64_t took = now_ns() - due;
			slowest = took > slowest ? took : slowest;
			late += took > LATE_NS;
		}
		fprintf(log, "answers %.3f %d %.3f\n", slowest / 1e6, late, unix_ms());
	}
	return 0;
}
