/* signalled GO: makes the calls that a nest notifies while signals come whose handler lacks SA_RESTART.
 * It prints "waits N" and makes calls in peace until the file GO exists. Then it removes the file, checks, and begins again. */
#include "check.h"
#include <mqueue.h>
#include <netinet/in.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/ptrace.h>
#include <sys/shm.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/wait.h>

static volatile sig_atomic_t ticks;
static void tick(int signal) { ticks++; }
static void tick_every(long us) { SYS(setitimer(ITIMER_REAL, &(struct itimerval){{0, us}, {0, us}}, 0)); }

static int status_of(pid_t child)
{
	int status;
	while (waitpid(child, &status, 0) < 0)
		CHECK(errno == EINTR, "waitpid");
	return status;
}

static void map(void)
{
	int fd = SYS(open("/etc/passwd", O_RDONLY | O_NOFOLLOW));
	munmap(SYS(mmap(0, 4096, PROT_READ, MAP_SHARED, fd, 0)), 4096);
	close(fd);
}

static void no_call_fails(mqd_t queue)
{
	int id = SYS(shmget(IPC_PRIVATE, 4096, 0600));
	char byte;
	ticks = 0;
	tick_every(200);
	for (int i = 0; i < 100 || ticks < 2000; i++) {
		pid_t child = SYS(fork());
		if (!child)
			_exit(7);
		EQ("the child's status", status_of(child), 7 << 8);
		for (int j = 0; j < 10; j++) {
			map();
			SYS(mq_send(queue, "x", 1, 0));
			SYS(mq_receive(queue, &byte, 1, 0));
			SYS(shmdt(SYS(shmat(id, 0, 0))));
		}
		close(SYS(shm_open("/signalled", O_RDWR | O_CREAT, 0600)));
		struct sockaddr_in any = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
		int s = SYS(socket(AF_INET, SOCK_STREAM, 0));
		SYS(bind(s, (void *)&any, sizeof any));
		close(s);
	}
	tick_every(0);
	SYS(shm_unlink("/signalled"));
	SYS(shmctl(id, IPC_RMID, 0));
}

/* The first signal must end each of these calls. */
static void calls_that_block_are_interrupted(mqd_t queue)
{
	char byte;
	SYS(mkfifo("fifo", 0600));
	SYS(mq_setattr(queue, &(struct mq_attr){0}, 0));
	tick_every(100000);
	ticks = 0;
	CHECK(open("fifo", O_RDONLY | O_NOFOLLOW) < 0 && errno == EINTR && ticks <= 4, "after %d signals", ticks);
	ticks = 0;
	CHECK(mq_receive(queue, &byte, 1, 0) < 0 && errno == EINTR && ticks <= 4, "after %d signals", ticks);
	tick_every(0);
	SYS(unlink("fifo"));
}

/* Forks a child that sends its parent SIGWINCH in a blocked call, and then reads so many bytes. */
static pid_t disturber(int from, size_t count)
{
	static char bytes[1 << 16];
	pid_t child = SYS(fork());
	if (child)
		return child;
	usleep(30000);
	kill(getppid(), SIGWINCH);
	usleep(30000);
	while (count)
		count -= SYS(read(from, bytes, sizeof bytes));
	_exit(0);
}

static void ignored_signals_end_no_call(void)
{
	static char bytes[200000];
	int ends[2], epoll = SYS(epoll_create1(0));
	struct epoll_event event;
	SYS(pipe(ends));
	pid_t child = disturber(ends[0], 0);
	EQ("the number of events", epoll_wait(epoll, &event, 1, 100), 0);
	EQ("the child's status", status_of(child), 0);
	child = disturber(ends[0], sizeof bytes);
	EQ("the number of bytes written", write(ends[1], bytes, sizeof bytes), sizeof bytes);
	EQ("the child's status", status_of(child), 0);
	close(ends[0]), close(ends[1]), close(epoll);
}

static void a_debugger_attaches(void)
{
	pid_t child = SYS(fork());
	if (!child) {
		SYS(ptrace(PTRACE_SEIZE, getppid(), 0, 0));
		_exit(0);
	}
	EQ("the debugger's status", status_of(child), 0);
}

int main(int argc, char **argv)
{
	start(argc, argv);
	SYS(sigaction(SIGALRM, &(struct sigaction){.sa_handler = tick}, 0));
	for (int round = 0;; round++) {
		printf("waits %d\n", round);
		while (unlink(stop_file) < 0)
			map(), usleep(10000);
		mqd_t queue = SYS(mq_open("/signalled", O_RDWR | O_CREAT | O_NONBLOCK, 0600, &(struct mq_attr){0, 4, 1}));
		SYS(mq_unlink("/signalled"));
		no_call_fails(queue);
		calls_that_block_are_interrupted(queue);
		mq_close(queue);
		ignored_signals_end_no_call();
		a_debugger_attaches();
	}
}
