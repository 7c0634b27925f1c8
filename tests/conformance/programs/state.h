/* For the programs of the suite: `while (turn())` check everything with `same(...)`. */
#ifndef STATE_H
#define STATE_H
#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static unsigned long turns_;
static volatile int wrong_;

__attribute__((unused, format(printf, 2, 3))) static void say_(const char *head, const char *format, ...)
{
	char line[600];
	int n = snprintf(line, 40, "%s", head);
	va_list arguments;
	va_start(arguments, format);
	n += vsnprintf(line + n, sizeof line - n - 1, format, arguments);
	va_end(arguments);
	n = n > 598 ? 598 : n;
	line[n++] = '\n';
	if (write(1, line, n) != n)
		_exit(2);
}

/* wrong(format, ...): says that something is wrong. */
#define wrong(...) (wrong_ = 1, say_("WRONG: ", __VA_ARGS__))

/* same(what, got, expected): checks that a number is as expected. */
#define same(what, got, expected)                                                          \
	do {                                                                               \
		long long g_ = (long long)(got), e_ = (long long)(expected);               \
		if (g_ != e_)                                                              \
			wrong("%s: expected %lld (%#llx), got %lld (%#llx)", what, e_, e_, g_, g_); \
	} while (0)

/* must(call): a call that must not fail; its result. */
#define must(call)                                                                        \
	({                                                                                \
		__typeof__(call) r_ = (call);                                             \
		if (r_ == (__typeof__(call))-1)                                           \
			wrong("%s, line %d: %s", #call, __LINE__, strerror(errno)), exit(1); \
		r_;                                                                       \
	})

/* Ends a program with a header line `needs:` on a machine that lacks it. */
#define absent(...) (say_("absent: ", __VA_ARGS__), exit(3))

/* Sleeps for so long, whatever signals come. */
__attribute__((unused)) static void pause_ms(long ms)
{
	struct timespec left = {ms / 1000, ms % 1000 * 1000000};
	while (nanosleep(&left, &left) && errno == EINTR)
		;
}

/* Ends a turn: prints ok if all of it was as it should be. Begins the next after a moment, and returns its number. */
__attribute__((unused)) static unsigned long turn(void)
{
	if (turns_ && !wrong_)
		say_("ok", "%s", "");
	wrong_ = 0;
	if (turns_++)
		pause_ms(50);
	return turns_;
}
#endif
