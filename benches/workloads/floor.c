/* floor serve PORT MB [spin] [tls] | floor touch HOST PORT COUNT [spin] [tls]: the least that a demand fault over TCP can be: one
 * thread touches a page, another reads the userfaultfd event, asks for the page by its number, gets 4096 bytes, copies
 * them in and wakes the first. One page each time, no drain, nothing else. With `spin` neither side blocks between
 * messages. `touch` prints "US" for each touch, as the touching thread saw it. Needs root. */
#include "line.h"
#include <fcntl.h>
#include <linux/userfaultfd.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>

static int spin, has_tls, uffd;
static struct line line;
static char *mem;
static _Alignas(4096) char page[4096];

static void meet(const char *host, int port)
{
	line = open_line(host, port, has_tls);
	must(!fcntl(line.fd, F_SETFL, spin ? O_NONBLOCK : 0), "fcntl");
}

static int serve(int port, size_t pages)
{
	mem = (char *)filled(pages / 256);
	meet(0, port);
	for (uint64_t number; get(line, &number, 8);) {
		must(number < pages, "page number");
		put(line, mem + number * 4096, 4096);
	}
	return 0;
}

static void *pager(void *arg)
{
	(void)arg;
	for (;;) {
		struct uffd_msg event;
		ssize_t n = read(uffd, &event, sizeof event);
		if (n < 0 && errno == EAGAIN)
			continue;
		must(n == sizeof event, "read of the userfaultfd");
		uint64_t at = event.arg.pagefault.address & ~4095ull, number = (at - (uintptr_t)mem) / 4096;
		put(line, &number, 8);
		must(get(line, page, 4096), "page");
		struct uffdio_copy copy = {.dst = at, .src = (uintptr_t)page, .len = 4096};
		must(!ioctl(uffd, UFFDIO_COPY, &copy), "UFFDIO_COPY");
	}
	return 0;
}

static int touch(const char *host, int port, size_t count)
{
	meet(host, port);
	mem = mmap(0, count * 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	madvise(mem, count * 4096, MADV_NOHUGEPAGE);
	uffd = syscall(SYS_userfaultfd, O_CLOEXEC | (spin ? O_NONBLOCK : 0));
	struct uffdio_api api = {.api = UFFD_API};
	struct uffdio_register reg = {{(uintptr_t)mem, count * 4096}, UFFDIO_REGISTER_MODE_MISSING, 0};
	must(uffd >= 0 && !ioctl(uffd, UFFDIO_API, &api) && !ioctl(uffd, UFFDIO_REGISTER, &reg), "userfaultfd");
	pthread_t thread;
	pthread_create(&thread, 0, pager, 0);
	size_t stride = count * 5 / 8 | 1;
	while (stride % 3 == 0 || stride % 5 == 0 || stride % 7 == 0)
		stride += 2;
	float *took = calloc(count, sizeof *took);
	for (size_t i = 0, at = 0; i < count; i++, at = (at + stride) % count) {
		int64_t from = now_ns();
		uint64_t v = *(volatile uint64_t *)(mem + at * 4096);
		took[i] = (now_ns() - from) / 1e3;
		if (v != (at + 1) * GOLDEN)
			return fprintf(stderr, "floor: page %zu is wrong\n", at), 3;
		for (int64_t until = now_ns() + 50000; now_ns() < until;)
			;
	}
	for (size_t i = 0; i < count; i++)
		printf("%.2f\n", took[i]);
	return 0;
}

int main(int argc, char **argv)
{
	has_tls = takes(&argc, argv, "tls"), spin = takes(&argc, argv, "spin");
	if (argc == 4 && !strcmp(argv[1], "serve"))
		return serve(atoi(argv[2]), strtoul(argv[3], 0, 10) * 256);
	if (argc == 5 && !strcmp(argv[1], "touch"))
		return touch(argv[2], atoi(argv[3]), strtoul(argv[4], 0, 10));
	return fprintf(stderr, "usage: floor serve PORT MB [spin] [tls] | floor touch HOST PORT COUNT [spin] [tls]\n"), 2;
}
