/* bytes STOPFILE SEED ADDRESS: a parent and a child send each other position-coded bytes through a pipe, a socket pair and
 * TCP, by every call that writes. Both append lines to the file "log":
 *   "pid NAME PID" at the start;
 *   "round NAME N SHORT" when the symbolic link "round" says a new N, and all its threads have got further since. SHORT
 *   counts the blocking writes that have returned early;
 *   "total NAME CHANNEL BYTES" for each reader and each writer, when STOPFILE exists.
 * Any other line is a difference. */
#include "check.h"
#include <arpa/inet.h>
#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <sys/wait.h>

/* The bytes repeat after PERIOD, a prime. Channels are pipes below PIPES, and sockets from there. */
enum { PERIOD = 1000003, MOST = 200000, MOST_READ = 32768, CHANNELS = 6, PIPES = 2 };
enum { WRITE, WRITEV, SPLICE, SENDFILE, SEND, SENDMSG, CALLS };

struct channel {
	int number, in, out;
	uint64_t seed;
	_Atomic unsigned long at;
	pthread_t thread;
};

static struct channel channels[CHANNELS];
static const unsigned char *code;
static int code_file;
static atomic_int over, short_writes;

static off_t place(struct channel *c) { return (c->at + c->number * 100003ul) % PERIOD; }

/* The pages of a file never wait for a daemon. A thread that waits for a page inside read(2) or write(2) holds the lock
 * of its pipe, and a killed daemon that waits for this lock does not end: see docs/design/stalls.md. */
static unsigned char *buffer(struct channel *c, size_t size)
{
	char name[32];
	snprintf(name, sizeof name, "buffer-%d-%d", getpid(), c->number);
	int file = SYS(open(name, O_RDWR | O_CREAT, 0600));
	SYS(ftruncate(file, size));
	unsigned char *bytes = SYS(mmap(0, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
	SYS(close(file));
	return bytes;
}

/* Bytes that are spliced from a socket lie in slots that are larger than a page. */
static ssize_t spliced(struct channel *c, const unsigned char *bytes, size_t n, int pair[2], int through[2])
{
	ssize_t held = SYS(send(pair[0], bytes, n, MSG_DONTWAIT));
	for (ssize_t left = held; left > 0;) {
		ssize_t inside = SYS(splice(pair[1], 0, through[1], 0, left, 0));
		for (left -= inside; inside > 0;)
			inside -= SYS(splice(through[0], 0, c->out, 0, inside, 0));
	}
	return held;
}

static void *writes(void *arg)
{
	struct channel *c = arg;
	unsigned char *bytes = buffer(c, MOST);
	int pair[2], through[2], is_pipe = c->number < PIPES;
	SYS(socketpair(AF_UNIX, SOCK_STREAM, 0, pair));
	SYS(pipe(through));
	while (!over) {
		size_t n = 1 + rnd(&c->seed) % (rnd(&c->seed) % 4 ? MOST : 5000), cut = rnd(&c->seed) % n;
		int call = rnd(&c->seed) % (is_pipe ? SEND : CALLS);
		off_t offset = place(c);
		memcpy(bytes, code + offset, n);
		struct iovec parts[] = {{bytes, cut / 2}, {0, 0}, {bytes + cut / 2, cut - cut / 2}, {bytes + cut, n - cut}};
		struct msghdr message = {.msg_iov = parts, .msg_iovlen = 4};
		ssize_t done;
		switch (call) {
		case WRITE: done = write(c->out, bytes, n); break;
		case WRITEV: done = writev(c->out, parts, 4); break;
		case SPLICE: done = spliced(c, bytes, n, pair, through); break;
		case SENDFILE: done = sendfile(c->out, code_file, &offset, n); break;
		case SEND: done = send(c->out, bytes, n, 0); break;
		default: done = sendmsg(c->out, &message, 0);
		}
		CHECK(done > 0 && (size_t)done <= n, "channel %d, call %d: %zd of %zu", c->number, call, done, n);
		short_writes += (size_t)done < n && call != SPLICE && !(call == SENDFILE && is_pipe);
		c->at += done;
		/* On average the reader is faster. So the queues are sometimes full and sometimes empty. A relay slows a
		 * reader down, and a pipe that stays full grows with each move of its writer: see docs/known-faults.md. */
		usleep(is_pipe ? 4 * done : done);
	}
	SYS(close(c->out));
	return 0;
}

static void *reads(void *arg)
{
	struct channel *c = arg;
	unsigned char *bytes = buffer(c, MOST_READ);
	for (ssize_t n; (n = SYS(read(c->in, bytes, 1 + rnd(&c->seed) % MOST_READ))); c->at += n) {
		const unsigned char *right = code + place(c);
		if (memcmp(bytes, right, n)) {
			ssize_t same = 0;
			while (bytes[same] == right[same])
				same++;
			const unsigned char *found = memmem(code, PERIOD + MOST, bytes + same, n - same < 16 ? n - same : 16);
			CHECK(0, "channel %d: byte %lu is that of %+ld bytes later", c->number, c->at + same,
			      found ? found - right - same : 0);
		}
		if (!over)
			usleep(15000);
	}
	return 0;
}

static void make_code(uint64_t seed)
{
	code_file = SYS(open("code", O_RDWR | O_CREAT, 0600));
	SYS(ftruncate(code_file, PERIOD + MOST));
	unsigned char *bytes = SYS(mmap(0, PERIOD + MOST, PROT_READ | PROT_WRITE, MAP_SHARED, code_file, 0));
	for (size_t i = 0; i < PERIOD + MOST; i++)
		bytes[i] = i < PERIOD ? rnd(&seed) >> 32 : bytes[i - PERIOD];
	SYS(munmap(bytes, PERIOD + MOST));
	SYS(close(code_file));
}

static void connect_two(const char *address, int ends[2])
{
	struct sockaddr_in name = {.sin_family = AF_INET, .sin_addr.s_addr = inet_addr(address)};
	socklen_t length = sizeof name;
	int listening = SYS(socket(AF_INET, SOCK_STREAM, 0)), size = 32768;
	SYS(setsockopt(listening, SOL_SOCKET, SO_RCVBUF, &size, sizeof size));
	SYS(bind(listening, (struct sockaddr *)&name, length));
	SYS(listen(listening, 1));
	SYS(getsockname(listening, (struct sockaddr *)&name, &length));
	ends[1] = SYS(socket(AF_INET, SOCK_STREAM, 0));
	SYS(connect(ends[1], (struct sockaddr *)&name, length));
	ends[0] = SYS(accept(listening, 0, 0));
	SYS(close(listening));
}

/* Returns when each reader and each writer has finished another call. A write that was cut before is counted by then. */
static void await_bytes(void)
{
	unsigned long before[CHANNELS];
	for (int i = 0; i < CHANNELS; i++)
		before[i] = channels[i].at;
	for (int i = 0; i < CHANNELS; i++)
		while (channels[i].at == before[i])
			usleep(5000);
}

int main(int argc, char **argv)
{
	start(argc, argv);
	uint64_t seed = strtoull(argv[2], 0, 10) * 0x9e3779b97f4a7c15 | 1;
	int log = SYS(open("log", O_WRONLY | O_APPEND)), size = 16384;
	SYS(dup2(log, 1));
	make_code(seed);
	for (int i = 0; i < CHANNELS; i++) {
		int ends[2];
		if (i < PIPES)
			SYS(pipe(ends));
		else if (i < PIPES + 2)
			SYS(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
		else
			connect_two(argv[3], ends);
		if (i >= PIPES)
			SYS(setsockopt(ends[1], SOL_SOCKET, SO_SNDBUF, &size, sizeof size));
		channels[i] = (struct channel){.number = i, .in = ends[0], .out = ends[1], .seed = rnd(&seed) * 3 | 1};
	}
	int is_child = !SYS(fork());
	const char *name = is_child ? "child" : "parent";
	code_file = SYS(open("code", O_RDONLY));
	code = SYS(mmap(0, PERIOD + MOST, PROT_READ, MAP_PRIVATE, code_file, 0));
	for (struct channel *c = channels; c < channels + CHANNELS; c++) {
		int is_writer = c->number % 2 == is_child, *other = is_writer ? &c->in : &c->out;
		/* The parent keeps the reading end of its pipe. So the child is one of several readers. */
		if (c->number != 0 || is_child)
			SYS(close(*other));
		*other = -1;
		CHECK(pthread_create(&c->thread, 0, is_writer ? writes : reads, c) == 0, "a thread");
	}
	printf("pid %s %d\n", name, getpid());
	for (long answered = 0; !stopped(); usleep(5000)) {
		char round[24] = "";
		if (readlink("round", round, sizeof round - 1) > 0 && atol(round) != answered) {
			await_bytes();
			printf("round %s %ld %d\n", name, answered = atol(round), short_writes);
		}
	}
	over = 1;
	for (struct channel *c = channels; c < channels + CHANNELS; c++) {
		pthread_join(c->thread, 0);
		printf("total %s %d %lu\n", name, c->number, c->at);
	}
	return is_child ? 0 : SYS(wait(0)) < 0;
}
