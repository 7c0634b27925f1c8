// bare_watch DIR COMMAND...: runs the command while the file system of DIR is watched like one of the record of writes.
// The events are read every 50 ms, and dropped.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <sys/fanotify.h>
#include <sys/wait.h>
#include <unistd.h>

int main(int argc, char **argv) {
    static char events[1 << 16];
    int group = fanotify_init(FAN_UNLIMITED_QUEUE | FAN_CLOEXEC | FAN_NONBLOCK | FAN_REPORT_DFID_NAME, 0), status;
    int changes = FAN_CREATE | FAN_DELETE | FAN_MOVE | FAN_ATTRIB | FAN_CLOSE_WRITE | FAN_ONDIR;
    if (argc < 3 || fanotify_mark(group, FAN_MARK_ADD | FAN_MARK_FILESYSTEM, changes, AT_FDCWD, argv[1]))
        return perror("fanotify"), 1;
    pid_t child = fork();
    if (child == 0) execvp(argv[2], argv + 2);
    if (child <= 0) return perror(argv[2]), 1;
    while (waitpid(child, &status, WNOHANG) == 0)
        for (usleep(50000); read(group, events, sizeof events) > 0;) {}
    return status != 0;
}
