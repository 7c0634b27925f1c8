// A parent of N children that sleep. Told by SIGUSR1, it ends them, waits for each, and checks how each ended.
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

static int number;
static void leave(int s) { (void)s; _exit(number % 100); }
static void hear(int s) { (void)s; }

int main(int c, char **v) {
    int n = c > 1 ? atoi(v[1]) : 1, wrong = 0;
    pid_t *child = calloc(n, sizeof *child);
    signal(SIGTERM, leave);
    signal(SIGUSR1, hear);
    for (number = 0; number < n; number++)
        if (!(child[number] = fork())) for (;;) pause();
    puts("up"), fflush(stdout);
    pause();
    for (int i = 0; i < n; i++) {
        int status = -1;
        if (kill(child[i], SIGTERM) || waitpid(child[i], &status, 0) != child[i] || WEXITSTATUS(status) != i % 100) wrong++;
    }
    printf("%d of %d ended otherwise\n", wrong, n);
    return wrong != 0;
}
