// Holds a lock, and counts in its output. It sleeps with its stack pointer just above the beginning of a page.
//
// A destination writes below that pointer before the program runs. So it waits for a page of the source.

#include <alloca.h>
#include <err.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/file.h>
#include <unistd.h>

int main(void) {
    if (flock(open("lock", O_RDWR | O_CREAT, 0600), LOCK_EX)) err(1, "flock");
    char *now = alloca(1);
    volatile char *low = alloca(((uintptr_t)now - 400) % 4096);
    for (*low = 0;; usleep(20000)) {
        puts("round");
        fflush(stdout);
    }
}
