/* Two processes measure what connects them: COUNT round trips of one byte, then MB megabytes in each direction.
 *
 *   relayed LOG MB COUNT CPU KIND GO CPU          a parent and its child, on the second CPU; both wait for the file GO
 *   relayed LOG MB COUNT CPU connect ADDRESS      the parent's part, over TCP
 *   relayed LOG MB COUNT CPU listen ADDRESS       the child's part; prints "listening"
 *
 * KIND is pipe, socket, datagrams, packets, loopback, terminal, or fifo for named pipes in /var/tmp.
 * With "bare-" before connect and listen, each part has two pipes, and processes copy between those and the connection.
 * With "bare-tls-", they also encrypt.
 * The parent logs "child PID", "ready", "trip MICROSECONDS" (the median), "to MIB_PER_SECOND", "from MIB_PER_SECOND"
 * and "done". */
#include "line.h"
#include <fcntl.h>
#include <pty.h>
#include <sched.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>

#define BLOCK (64 << 10)
/* A byte of a stream is its position modulo this prime. */
#define PERIOD 251
#define PORT 7998

static unsigned char pattern[BLOCK + PERIOD];
static int in, out;
static FILE *log_file;

static void need(int holds, const char *what)
{
	if (holds)
		return;
	fprintf(log_file ? log_file : stderr, "corrupt: %s\n", what);
	exit(1);
}

static void give(size_t bytes)
{
	for (size_t done = 0; done < bytes;) {
		ssize_t n = write(out, pattern + done % PERIOD, bytes - done < BLOCK ? bytes - done : BLOCK);
		need(n > 0, "a write has failed");
		done += n;
	}
}

static void take(size_t bytes)
{
	static unsigned char block[BLOCK];
	for (size_t done = 0; done < bytes;) {
		ssize_t n = read(in, block, bytes - done < BLOCK ? bytes - done : BLOCK);
		need(n > 0, "the stream has ended early");
		need(block[0] == done % PERIOD && block[n - 1] == (done + n - 1) % PERIOD, "wrong bytes");
		done += n;
	}
}

static int compare(const void *a, const void *b)
{
	int64_t x = *(const int64_t *)a, y = *(const int64_t *)b;
	return (x > y) - (x < y);
}

static void measure(size_t megabytes, long count)
{
	int64_t *took = malloc(count * sizeof *took);
	for (long i = 0; i < count; i++) {
		int64_t began = now_ns();
		give(1), take(1);
		took[i] = now_ns() - began;
	}
	qsort(took, count, sizeof *took, compare);
	int64_t began = now_ns();
	give(megabytes << 20), take(1);
	int64_t turned = now_ns();
	give(1), take(megabytes << 20);
	double to = megabytes / ((turned - began) / 1e9), from = megabytes / ((now_ns() - turned) / 1e9);
	fprintf(log_file, "trip %.2f\nto %.2f\nfrom %.2f\ndone\n", took[count / 2] / 1e3, to, from);
}

static void answer(size_t megabytes, long count)
{
	for (long i = 0; i < count; i++)
		take(1), give(1);
	take(megabytes << 20), give(1);
	take(1), give(megabytes << 20);
}

static void run_on(const char *cpu)
{
	cpu_set_t set;
	CPU_ZERO(&set);
	CPU_SET(atoi(cpu), &set);
	need(!sched_setaffinity(0, sizeof set, &set), "no such CPU");
}

/* The least that a relay does in one direction. It ends with its parent. */
static void copy(struct line from, struct line to)
{
	static char block[BLOCK];
	if (fork())
		return;
	prctl(PR_SET_PDEATHSIG, SIGKILL);
	for (int n; (n = from.tls ? SSL_read(from.tls, block, BLOCK) : read(from.fd, block, BLOCK)) > 0;) {
		if (to.tls)
			put(to, block, n);
		else if (write(to.fd, block, n) != n)
			break;
	}
	_exit(0);
}

static void put_pipes_before(struct line connection)
{
	int down[2], up[2];
	need(!pipe(down) && !pipe(up), "no pipes");
	copy(connection, (struct line){down[1], 0}), copy((struct line){up[0], 0}, connection);
	in = down[0], out = up[1];
}

static int named_pipe(int ends[2])
{
	char path[64];
	snprintf(path, sizeof path, "/var/tmp/relayed-%lld", (long long)now_ns());
	return mkfifo(path, 0600) || (ends[0] = open(path, O_RDONLY | O_NONBLOCK)) < 0 || (ends[1] = open(path, O_WRONLY)) < 0 ||
	       fcntl(ends[0], F_SETFL, 0);
}

static int loopback_pair(int ends[2])
{
	struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
	socklen_t length = sizeof at;
	int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;
	ends[0] = socket(AF_INET, SOCK_STREAM, 0);
	return setsockopt(listener, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) || setsockopt(ends[0], IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) ||
	       bind(listener, (void *)&at, length) || listen(listener, 1) || getsockname(listener, (void *)&at, &length) ||
	       connect(ends[0], (void *)&at, length) || (ends[1] = accept(listener, 0, 0)) < 0 || close(listener);
}

/* The first end is the child's. */
static int two_ends(const char *kind, int ends[2])
{
	struct termios raw = {.c_cflag = CS8 | CREAD | B38400, .c_cc[VMIN] = 1};
	if (!strcmp(kind, "terminal"))
		return openpty(&ends[1], &ends[0], 0, &raw, 0);
	if (!strcmp(kind, "loopback"))
		return loopback_pair(ends);
	return socketpair(AF_UNIX, !strcmp(kind, "datagrams") ? SOCK_DGRAM : !strcmp(kind, "packets") ? SOCK_SEQPACKET : SOCK_STREAM, 0, ends);
}

/* Forks. Each process keeps only its own ends, so that it is the only reader. */
static pid_t split(const char *kind)
{
	int down[2], up[2], is_two_way = strcmp(kind, "pipe") && strcmp(kind, "fifo");
	if (is_two_way) {
		need(!two_ends(kind, down), "no pair");
		up[0] = down[1], up[1] = down[0];
	} else {
		int (*make)(int[2]) = strcmp(kind, "fifo") ? pipe : named_pipe;
		need(!make(down) && !make(up), "no pipes");
	}
	pid_t child = fork();
	need(child >= 0, "no child");
	in = child ? up[0] : down[0], out = child ? down[1] : up[1];
	close(child ? down[0] : up[0]);
	if (!is_two_way)
		close(child ? up[1] : down[1]);
	return child;
}

int main(int argc, char **argv)
{
	need(argc == 7 || argc == 8, "usage: relayed LOG MB COUNT CPU (KIND GO CPU | connect|listen ADDRESS)");
	for (size_t i = 0; i < sizeof pattern; i++)
		pattern[i] = i % PERIOD;
	int is_tcp = argc == 7;
	pid_t child = is_tcp ? 0 : split(argv[5]);
	int measures = child || strstr(argv[5], "connect");
	if (measures) {
		log_file = open_log(argv[1]);
		fprintf(log_file, "child %d\nready\n", child);
	}
	struct line line = {0};
	if (is_tcp) {
		/* Nothing stays behind if the other part never comes. */
		alarm(300);
		line = open_line(measures ? argv[6] : 0, PORT, !!strstr(argv[5], "tls-"));
		in = out = line.fd;
	}
	while (!is_tcp && access(argv[6], F_OK))
		usleep(10000);
	run_on(argv[is_tcp || measures ? 4 : 7]);
	if (strstr(argv[5], "bare-"))
		put_pipes_before(line);
	(measures ? measure : answer)(atol(argv[2]), atol(argv[3]));
	/* The last bytes of the answer may still be in a pipe. */
	if (is_tcp && !measures)
		need(read(in, pattern, 1) >= 0, "no last byte");
	else if (is_tcp)
		give(1), usleep(100000);
	else
		wait(0);
}
