// Runs the scripts that a test sends to an emulated machine, one at a time. It uses a virtio port, not the network.
//
// Request: length of the script, length of its input, the script, the input. Answer: exit code, length of the output,
// the output. Numbers have 32 bits.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

static int port;
static char piece[1 << 15];

static size_t at_most_a_piece(size_t length) { return length < sizeof piece ? length : sizeof piece; }

static void receive(void *to, size_t length) {
    for (size_t have = 0; have < length;) {
        ssize_t got = read(port, (char *)to + have, length - have);
        if (got < 0) err(1, "read");
        // The port reads as empty, and cannot be waited for, while no test is connected.
        if (got == 0) usleep(100000);
        have += got;
    }
}

static void put(int to, const void *from, size_t length) {
    for (size_t done = 0; done < length;) {
        ssize_t wrote = write(to, (const char *)from + done, length - done);
        if (wrote < 0) err(1, "write");
        done += wrote;
    }
}

static uint32_t run(const char *script, int input, int output) {
    pid_t child = vfork();
    if (child == 0) {
        dup2(input, 0), dup2(output, 1), dup2(output, 2);
        execl("/bin/sh", "sh", "-c", script, NULL);
        _exit(127);
    }
    int status;
    if (child < 0 || waitpid(child, &status, 0) < 0) err(1, "sh");
    return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}

int main(void) {
    port = open("/dev/virtio-ports/agent", O_RDWR | O_CLOEXEC);
    if (port < 0) err(1, "the port");
    for (;;) {
        uint32_t lengths[2];
        receive(lengths, sizeof lengths);
        char *script = calloc(lengths[0] + 1, 1);
        // Files, not pipes: what a script leaves running in the background keeps nobody waiting.
        int input = memfd_create("input", MFD_CLOEXEC), output = memfd_create("output", MFD_CLOEXEC);
        if (!script || input < 0 || output < 0) err(1, "memory");
        receive(script, lengths[0]);
        for (size_t left = lengths[1], length; (length = at_most_a_piece(left)); left -= length) {
            receive(piece, length);
            put(input, piece, length);
        }
        lseek(input, 0, SEEK_SET);

        uint32_t answer[2] = {run(script, input, output)};
        answer[1] = lseek(output, 0, SEEK_END);
        put(port, answer, sizeof answer);
        for (size_t done = 0, length; (length = at_most_a_piece(answer[1] - done)); done += length) {
            if (pread(output, piece, length, done) < 0) err(1, "the output");
            put(port, piece, length);
        }
        free(script), close(input), close(output);
    }
}
