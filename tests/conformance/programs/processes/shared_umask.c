// Two processes with one working directory and umask (CLONE_FS).
//
// expect: refused: umask
// with: tree
#include "state.h"
#include <sched.h>

static volatile int *seen;
static int child(void *x)
{
	for (;; pause_ms(1)) {
		char line[100];
		FILE *status = fopen("/proc/self/status", "r");
		while (fgets(line, sizeof line, status))
			sscanf(line, "Umask: %o", (unsigned *)seen);
		fclose(status);
	}
}

int main(void)
{
	seen = must(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
	must(clone(child, (char *)malloc(65536) + 65536, CLONE_FS | SIGCHLD, 0));
	for (unsigned long n; (n = turn());) {
		umask(n % 0777);
		for (int i = 0; i < 5000 && *seen != n % 0777; i++)
			pause_ms(1);
		same("the umask of the other", *seen, n % 0777);
	}
}
