// small_files ROUNDS DIR...: in each round and directory, writes 1,000 files of 1 KiB, reads them and removes them.
// Prints a line for each round, with the microseconds for one file in each directory.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { FILES = 1000, BYTES = 1024 };

static void must(int holds, const char *what) {
    if (!holds) perror(what), exit(1);
}

static double now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

static double one_round(const char *directory) {
    char name[16], content[BYTES] = {0};
    must(chdir(directory) == 0, directory);
    double began = now_us();
    for (int step = 0; step < 3; step++)
        for (int i = 0; i < FILES; i++) {
            snprintf(name, sizeof name, "%d", i);
            if (step == 2) {
                must(unlink(name) == 0, "unlink");
                continue;
            }
            int fd = open(name, step ? O_RDONLY : O_WRONLY | O_CREAT, 0600);
            must((step ? read(fd, content, BYTES) : write(fd, content, BYTES)) == BYTES && close(fd) == 0, name);
        }
    return (now_us() - began) / FILES;
}

int main(int argc, char **argv) {
    for (int round = atoi(argv[1]); round > 0; round--)
        for (int i = 2; i < argc; i++) printf("%.3f%c", one_round(argv[i]), i + 1 < argc ? ' ' : '\n');
    return 0;
}
