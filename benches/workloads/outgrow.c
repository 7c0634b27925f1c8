// outgrow MIB: fills so much memory, and then reads single pages of it at random.
// Prints the MiB a second of the second half of the filling, and the microseconds of each page that was not in memory.
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

enum { PAGE = 4096, TOUCHES = 4000 };

static double now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    size_t pages = (size_t)atoi(argv[1]) << 8;
    char *memory = mmap(0, pages * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) return perror("mmap"), 1;
    double half = 0;
    for (size_t page = 0; page < pages; page++) {
        if (page == pages / 2) half = now_us();
        *(volatile uint64_t *)(memory + page * PAGE) = page + 1;
    }
    printf("%.1f\n", pages / 2 / 256.0 / ((now_us() - half) / 1e6));
    for (int touches = 0, tries = 0; touches < TOUCHES && tries < 100 * TOUCHES; tries++) {
        size_t page = random() % pages;
        unsigned char is_here;
        if (mincore(memory + page * PAGE, PAGE, &is_here) || is_here & 1) continue;
        double began = now_us();
        if (*(volatile uint64_t *)(memory + page * PAGE) != page + 1) return fprintf(stderr, "page %zu is wrong\n", page), 1;
        printf("%.1f\n", now_us() - began), touches++;
    }
    return 0;
}
