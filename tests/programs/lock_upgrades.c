// Keeps making shared locks of each kind exclusive, as SQLite does. Nobody else has the files, so no lock may be refused.
//
// It runs until SIGTERM. It is small, so it asks for its next lock at once after a move.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <sys/file.h>
#include <unistd.h>

static void end(int signal) {
    (void)signal;
    _exit(0);
}

static void set(const int files[3], short type, int operation) {
    struct flock range = {.l_type = type, .l_len = 10};
    if (fcntl(files[0], F_SETLK, &range)) err(1, "F_SETLK %d", type);
    if (fcntl(files[1], F_OFD_SETLK, &range)) err(1, "F_OFD_SETLK %d", type);
    if (flock(files[2], operation | LOCK_NB)) err(1, "flock %d", operation);
}

int main(void) {
    const char *names[] = {"process", "description", "flock"};
    int files[3];
    for (int i = 0; i < 3; i++) files[i] = open(names[i], O_RDWR | O_CREAT, 0600);
    signal(SIGTERM, end);
    puts("ready");
    fflush(stdout);
    for (;;) {
        set(files, F_RDLCK, LOCK_SH);
        usleep(200);
        set(files, F_WRLCK, LOCK_EX);
        set(files, F_UNLCK, LOCK_UN);
    }
}
