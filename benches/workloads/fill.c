/* fill MB COPY_KIB STREAMS copy|huge: the floor of a drain. Sends memory over TCP on the loopback device, and installs it with
 * userfaultfd(2), COPY_KIB at once. `huge` receives into huge pages and moves them (UFFDIO_MOVE, Linux 6.8). Prints MiB/s. */
#include "meter.h"
#include <arpa/inet.h>
#include <linux/userfaultfd.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>

#define HUGE (2 << 20)
#define MAX_STREAMS 8
/* Its argument has the layout of a copy's. */
#define MOVE _IOWR(UFFDIO, 5, struct uffdio_copy)

struct stream {
	int out, in;
	char *from, *to;
	pthread_t sender, receiver;
};
static size_t part, piece;
static int uffd, is_huge;

static char *aligned(size_t bytes)
{
	char *memory = mmap(0, bytes + HUGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	must(memory != MAP_FAILED, "mmap");
	memory += -(uintptr_t)memory % HUGE;
	must(!madvise(memory, bytes, is_huge ? MADV_HUGEPAGE : MADV_NOHUGEPAGE), "madvise");
	return memory;
}

static void *send_part(void *argument)
{
	struct stream *s = argument;
	for (size_t at = 0; at < part; at += piece)
		must(send(s->out, s->from + at, piece, 0) == (ssize_t)piece, "send");
	return 0;
}

static void *receive_part(void *argument)
{
	struct stream *s = argument;
	char *buffer = aligned(piece);
	for (size_t at = 0; at < part; at += piece) {
		struct uffdio_copy copy = {.dst = (uintptr_t)s->to + at, .src = (uintptr_t)buffer, .len = piece};
		must(recv(s->in, buffer, piece, MSG_WAITALL) == (ssize_t)piece, "recv");
		must(!ioctl(uffd, is_huge ? MOVE : UFFDIO_COPY, &copy), "installing pages");
	}
	return 0;
}

int main(int argc, char **argv)
{
	int count = argc == 5 ? atoi(argv[3]) : 0;
	if (count < 1 || count > MAX_STREAMS)
		return fprintf(stderr, "usage: fill MB COPY_KIB STREAMS copy|huge\n"), 2;
	size_t bytes = atol(argv[1]) << 20;
	part = bytes / count, piece = atol(argv[2]) << 10, is_huge = !strcmp(argv[4], "huge");
	char *from = (char *)filled(bytes >> 20), *to = aligned(bytes);
	struct uffdio_register range = {{(uintptr_t)to, bytes}, UFFDIO_REGISTER_MODE_MISSING};
	uffd = syscall(SYS_userfaultfd, 0);
	must(!ioctl(uffd, UFFDIO_API, &(struct uffdio_api){UFFD_API}) && !ioctl(uffd, UFFDIO_REGISTER, &range), "userfaultfd");

	struct sockaddr_in address = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
	socklen_t length = sizeof address;
	int door = socket(AF_INET, SOCK_STREAM, 0);
	must(!bind(door, (void *)&address, length) && !listen(door, 1) && !getsockname(door, (void *)&address, &length), "listen");
	struct stream streams[MAX_STREAMS];
	int64_t began = now_ns();
	for (int i = 0; i < count; i++) {
		struct stream *s = &streams[i];
		*s = (struct stream){.out = socket(AF_INET, SOCK_STREAM, 0), .from = from + i * part, .to = to + i * part};
		must(!connect(s->out, (void *)&address, length) && (s->in = accept(door, 0, 0)) >= 0, "connect");
		must(!pthread_create(&s->sender, 0, send_part, s) && !pthread_create(&s->receiver, 0, receive_part, s), "pthread_create");
	}
	for (int i = 0; i < count; i++)
		pthread_join(streams[i].receiver, 0);
	double seconds = (now_ns() - began) / 1e9;
	must(!memcmp(from, to, bytes), "the copy differs");
	printf("%.1f\n", (bytes >> 20) / seconds);
	return 0;
}
