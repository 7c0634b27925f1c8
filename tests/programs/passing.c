// A parent and its child pass each other pipes and terminals through unix sockets of each type, for ever.
// The parent prints the PID of the child, and then a line for each round.

#include <assert.h>
#include <pty.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

struct control {
    struct cmsghdr header;
    int fd;
};

static void give(int socket, int fd) {
    struct control control = {{CMSG_LEN(sizeof fd), SOL_SOCKET, SCM_RIGHTS}, fd};
    struct msghdr message = {0, 0, &(struct iovec){"b", 1}, 1, &control, sizeof control, 0};
    assert(write(socket, "a", 1) == 1 && sendmsg(socket, &message, 0) == 1 && !close(fd));
}

static int take(int socket) {
    char byte;
    struct control control = {.fd = -1};
    struct msghdr message = {0, 0, &(struct iovec){&byte, 1}, 1, &control, sizeof control, 0};
    assert(read(socket, &byte, 1) == 1 && byte == 'a' && recvmsg(socket, &message, 0) == 1 && byte == 'b');
    return control.fd;
}

int main(void) {
    int types[] = {SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET}, pairs[3][2], ends[2];
    char text[9];
    for (int i = 0; i < 3; i++) assert(!socketpair(AF_UNIX, types[i], 0, pairs[i]));
    int child = fork();
    for (int i = 0; i < 3; i++) close(pairs[i][!!child]);
    for (int round = 0;; round++, usleep(500000)) {
        int socket = pairs[round % 3][!child];
        if (child) {
            dprintf(1, "%d\n", child);
            assert(!openpty(&ends[0], &ends[1], 0, 0, 0) && write(ends[0], "line\r", 5) == 5);
            give(socket, ends[1]);
            int answer = take(socket);
            assert(read(answer, text, sizeof text) == 5 && !memcmp(text, "line\n", 5));
            close(answer), close(ends[0]);
        } else {
            int terminal = take(socket);
            assert(read(terminal, text, sizeof text) == 5 && !pipe(ends) && write(ends[1], text, 5) == 5);
            close(terminal), close(ends[1]);
            give(socket, ends[0]);
        }
    }
}
