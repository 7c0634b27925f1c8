/* stream receive PORT [tls] | stream send HOST PORT MB [tls]: one stream, the floor of a drain.
 * The receiver of raw TCP reuses one buffer. The receiver of TLS fills fresh memory.
 * The sender prints "MIB_PER_SECOND", timed from its first byte to the receiver's word that it has the last. */
#include "line.h"

#define BLOCK (1 << 20)

static int receive(struct line line)
{
	uint64_t bytes;
	must(get(line, &bytes, 8), "recv");
	char *mem = mmap(0, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	must(mem != MAP_FAILED && !madvise(mem, bytes, MADV_NOHUGEPAGE), "mmap");
	for (uint64_t done = 0; done < bytes; done += BLOCK) {
		char *block = line.tls ? mem + done : mem;
		/* Allocate the pages in one call, as a drain does. */
		must(!line.tls || !madvise(block, BLOCK, MADV_POPULATE_WRITE), "madvise");
		must(get(line, block, BLOCK) && *(uint64_t *)block == (done / 4096 + 1) * GOLDEN, "recv");
	}
	put(line, "!", 1);
	return 0;
}

static int send_memory(struct line line, uint64_t megabytes)
{
	const char *mem = (const char *)filled(megabytes);
	uint64_t bytes = megabytes << 20;
	int64_t from = now_ns();
	char answer;
	put(line, &bytes, 8);
	for (uint64_t done = 0; done < bytes; done += BLOCK)
		put(line, mem + done, BLOCK);
	must(get(line, &answer, 1), "recv");
	printf("%.1f\n", megabytes / ((now_ns() - from) / 1e9));
	return 0;
}

int main(int argc, char **argv)
{
	int has_tls = takes(&argc, argv, "tls");
	if (argc == 3 && !strcmp(argv[1], "receive"))
		return receive(open_line(0, atoi(argv[2]), has_tls));
	if (argc == 5 && !strcmp(argv[1], "send"))
		return send_memory(open_line(argv[2], atoi(argv[3]), has_tls), strtoull(argv[4], 0, 10));
	return fprintf(stderr, "usage: stream receive PORT [tls] | stream send HOST PORT MB [tls]\n"), 2;
}
