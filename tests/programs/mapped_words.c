// mapped_words INDEX: counts in its own word of 16 pages of the file `words` until the file `stop` exists.
// It keeps starting their writeback, and fails if a count is lost.
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

int main(int argc, char **argv) {
    int index = atoi(argv[argc - 1]), fd = open("words", O_RDWR | O_CREAT, 0600);
    assert(ftruncate(fd, 16 * 4096) == 0);
    volatile long(*pages)[512] = mmap(0, 16 * 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    for (long step = 0, other = 0, turns = 0; access("stop", F_OK) != 0; step++) {
        for (int page = 0; page < 16; page++) assert(pages[page * 7 % 16][index]++ == step);
        if (pages[0][!index] != other) dprintf(1, "turn %ld\n", ++turns);
        other = pages[0][!index];
        sync_file_range(fd, 0, 0, SYNC_FILE_RANGE_WRITE);
    }
}
