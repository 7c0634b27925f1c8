/* unlike STOPFILE [WORD…]: uses all that ties a program to its kernel: the functions of the vDSO in three threads, and
 * its ELF tables. At the end a child reads the clocks. The words:
 *   alter    changes a byte of its vDSO first, so that every kernel's is another one
 *   vdso     stays in a signal handler that has interrupted the vDSO ("held"), until SIGUSR1 comes ("released")
 *   vectors  the same, with a handler that has interrupted code with values in AVX registers
 *   confine  has its last thread enter the AppArmor profile `unlike`
 *   slowly   sleeps most of the time and has no time limit, for an emulated machine
 *   load     loads a library at SIGUSR1 ("loaded") */
#include "check.h"
#include <dlfcn.h>
#include <link.h>
#include <sched.h>
#include <sys/auxv.h>
#include <sys/random.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <ucontext.h>

static volatile sig_atomic_t told, in_vectors, was_held;
static int slowly;
static uintptr_t vdso;
static long (*vdso_getrandom)(void *, size_t, unsigned, void *, size_t);

static void tell(int signal) { told = 1; }

static void hold(int signal, siginfo_t *info, void *context)
{
	uintptr_t rip = ((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP];
	if (was_held || !(in_vectors || rip - vdso < 8192))
		return;
	say("held\n");
	while (!told)
		usleep(100000);
	was_held = 1;
}

static void be_held(int vectors)
{
	struct sigaction action = {.sa_sigaction = hold, .sa_flags = SA_SIGINFO};
	SYS(sigaction(SIGALRM, &action, 0));
	SYS(setitimer(ITIMER_REAL, &(struct itimerval){{0, 5000}, {0, 5000}}, 0));
	int kept = -1;
	if (vectors)
		__asm__ volatile("vcmptrueps %%ymm7, %%ymm7, %%ymm7\n movl $1, %1\n 1: cmpl $0, %2\n je 1b\n"
				 "vextractf128 $1, %%ymm7, %%xmm7\n vmovd %%xmm7, %0\n vzeroupper"
				 : "=r"(kept), "=m"(in_vectors)
				 : "m"(was_held)
				 : "xmm7", "cc");
	while (!was_held)
		now_ns(CLOCK_MONOTONIC);
	EQ("the upper half of a register", kept, -1);
	SYS(setitimer(ITIMER_REAL, &(struct itimerval){0}, 0));
	say("released\n");
}

static int is_vdso(struct dl_phdr_info *info, size_t size, void *unused)
{
	return info->dlpi_addr == vdso && info->dlpi_phdr[0].p_type == PT_LOAD;
}

static int64_t kernel_ns(clockid_t clock)
{
	struct timespec t;
	SYS(syscall(SYS_clock_gettime, clock, &t));
	return t.tv_sec * 1000000000ll + t.tv_nsec;
}

static void check_clocks(void)
{
	static const clockid_t clocks[] = {CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_BOOTTIME};
	for (int i = 0; i < 3; i++) {
		int64_t before = kernel_ns(clocks[i]), now = now_ns(clocks[i]), after = kernel_ns(clocks[i]);
		CHECK(before <= now && now <= after, "clock %d: %ld is not from %ld to %ld", clocks[i], now, before, after);
	}
	/* The vDSO passes this one on to the kernel. On a virtual machine, a new thread can read 0. */
	struct timespec used = {-1, -1};
	SYS(clock_gettime(CLOCK_THREAD_CPUTIME_ID, &used));
	CHECK(used.tv_sec >= 0 && used.tv_nsec >= 0, "no CPU time was written");
	struct timeval day;
	struct timespec resolution;
	SYS(gettimeofday(&day, 0));
	SYS(clock_getres(CLOCK_MONOTONIC, &resolution));
	CHECK(labs(day.tv_sec - time(0)) < 600 && labs(day.tv_sec - kernel_ns(CLOCK_REALTIME) / 1000000000) < 600, "the day");
	CHECK(resolution.tv_sec == 0 && resolution.tv_nsec > 0, "the resolution");
	unsigned cpu = -1;
	SYS(getcpu(&cpu, 0));
	CHECK(cpu < 4096, "CPU %u", cpu);
}

/* As glibc does from 2.41 on: one state for the life of the program, in memory that the vDSO describes. */
static void check_random(void)
{
	static struct {
		uint32_t bytes, protection, flags, reserved[13];
	} how;
	static void *state;
	static uint64_t last;
	if (!state) {
		EQ("asking for the state", vdso_getrandom(0, 0, 0, &how, ~0ul), 0);
		state = (void *)SYS(syscall(SYS_mmap, 0, 4096, how.protection, how.flags, -1, 0));
	}
	uint64_t drawn = 0;
	EQ("random bytes", vdso_getrandom(&drawn, 8, 0, state, how.bytes), 8);
	CHECK(drawn != 0 && drawn != last, "%lx again", drawn);
	last = drawn;
}

static void *keep_checking(void *confines)
{
	if (confines) {
		int label = SYS(open("/proc/thread-self/attr/apparmor/current", O_WRONLY));
		SYS(write(label, "changeprofile unlike", 20));
		close(label);
		say("confined\n");
	}
	for (unsigned turn = 0;; turn++) {
		check_clocks();
		if (slowly || turn % 64 == 0)
			usleep(slowly ? 1000000 : 10000);
	}
}

int main(int argc, char **argv)
{
	start(argc, argv);
	long loads = 0, confines = 0, held = -1;
	vdso = getauxval(AT_SYSINFO_EHDR);
	signal(SIGUSR1, tell);
	for (int i = 2; i < argc; i++) {
		if (!strcmp(argv[i], "alter")) {
			/* The padding of the ELF header. */
			int memory = SYS(open("/proc/self/mem", O_RDWR));
			SYS(pwrite(memory, "x", 1, vdso + EI_NIDENT - 1));
			close(memory);
		}
		confines |= !strcmp(argv[i], "confine");
		slowly |= !strcmp(argv[i], "slowly");
		loads |= !strcmp(argv[i], "load");
		held = !strcmp(argv[i], "vdso") ? 0 : !strcmp(argv[i], "vectors") ? 1 : held;
	}
	void *library = dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD);
	CHECK(library, "%s", dlerror());
	vdso_getrandom = dlsym(library, "__vdso_getrandom");
	if (held >= 0)
		be_held(held);
	pthread_t thread;
	for (int i = 0; i < 2; i++)
		EQ("pthread_create", pthread_create(&thread, 0, keep_checking, (void *)(i & confines)), 0);
	ready();
	do {
		check_clocks();
		if (vdso_getrandom)
			check_random();
		CHECK(dl_iterate_phdr(is_vdso, 0) && dlsym(library, "__vdso_time"), "the tables of the vDSO are gone");
		if (loads && told) {
			CHECK(dlopen("libresolv.so.2", RTLD_NOW), "%s", dlerror());
			loads = 0;
			say("loaded\n");
		}
		if (slowly) {
			usleep(300000);
			start_ns = now_ns(CLOCK_MONOTONIC);
		} else {
			dwell_ms(2);
		}
	} while (next_round());
	pid_t child = SYS(fork());
	if (child == 0) {
		check_clocks();
		_exit(0);
	}
	int status;
	SYS(waitpid(child, &status, 0));
	EQ("the child's status", status, 0);
	return finish();
}
