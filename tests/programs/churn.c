// churn N [MS]: N workers, each of which makes a child that ends a moment later (or some multiple of MS), waits for it,
// checks how it ended, and so on. Told by SIGTERM, the first process ends them all; it fails if a worker has seen
// anything else.
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

static volatile sig_atomic_t told;
static void hear(int s) { (void)s; told = 1; }

static int work(int number, int ms) {
    for (int i = 0; !told; i = (i + 1) % 100) {
        pid_t child = fork();
        if (!child) {
            usleep(1000 * ms * (1 + number % 7));
            _exit(i);
        }
        int status = -1;
        if (child < 0 || waitpid(child, &status, 0) != child || !WIFEXITED(status) || WEXITSTATUS(status) != i) return 1;
    }
    return 0;
}

int main(int c, char **v) {
    int n = c > 1 ? atoi(v[1]) : 1, wrong = 0;
    // Without SA_RESTART, a fork that has no escort can fail with EINTR. See docs/known-faults.md.
    struct sigaction action = {.sa_handler = hear, .sa_flags = SA_RESTART};
    sigaction(SIGTERM, &action, 0);
    pid_t *worker = calloc(n, sizeof *worker);
    for (int i = 0; i < n; i++)
        if (!(worker[i] = fork())) return work(i, c > 2 ? atoi(v[2]) : 1);
    puts("up"), fflush(stdout);
    while (!told) pause();
    for (int i = 0; i < n; i++) kill(worker[i], SIGTERM);
    for (int i = 0; i < n; i++) {
        int status = -1;
        if (waitpid(worker[i], &status, 0) != worker[i] || status) wrong++;
    }
    printf("%d of %d have seen something else\n", wrong, n), fflush(stdout);
    return wrong != 0;
}
