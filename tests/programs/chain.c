// N processes, each in a session of its own and waiting for its child. The last says its PID and ends with 7 when told by
// SIGTERM; each parent ends as its child has.
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

static void leave(int s) { (void)s; _exit(7); }

int main(int c, char **v) {
    for (int left = c > 1 ? atoi(v[1]) : 1; left > 1; left--) {
        pid_t child = fork();
        if (child) {
            int status = -1;
            return waitpid(child, &status, 0) == child && WIFEXITED(status) ? WEXITSTATUS(status) : 99;
        }
        setsid();
    }
    signal(SIGTERM, leave);
    printf("%d\n", getpid()), fflush(stdout);
    for (;;) pause();
}
