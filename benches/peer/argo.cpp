// The workloads "faults" and "solver" of workloads/sharing.c, written for ArgoDSM. Run it with two MPI ranks.
// It prints the same lines. ArgoDSM keeps the first half of its memory on rank 0, and the second half on rank 1.

#include <argo/argo.hpp>
#include <chrono>
#include <cstdio>
#include <cstring>

constexpr int SIDE = 2560, PAGES = 4000;
constexpr size_t HALF = 128 << 20;

static double now() {
    return std::chrono::duration<double, std::micro>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

static void faults(int own, char *pages) {
    if (!own)
        memset(pages, 7, PAGES * 4096);
    argo::barrier();
    for (int i = 0; own && i < PAGES; i++) {
        volatile char *page = pages + (long)i * 1597 % PAGES * 4096;
        double start = now();
        if (i % 2)
            page[1] = 1;
        else if (page[0] != 7)
            puts("corrupt: a page is wrong");
        printf("%s %.2f\n", i % 2 ? "write" : "read", now() - start);
    }
    argo::barrier();
}

// The rows of the two grids alternate, so that each rank is the home of those that it writes.
static void solver(int own, double (*rows)[2][SIDE]) {
    int first = own ? SIDE / 2 : 1, last = own ? SIDE - 1 : SIDE / 2;
    memset(rows[own * SIDE / 2], 0x3f, sizeof *rows * SIDE / 2);
    argo::barrier();
    for (int i = 0; i < 60; i++) {
        double start = now();
        for (int y = first, from = i % 2; y < last; y++)
            for (int x = 1; x < SIDE - 1; x++)
                rows[y][!from][x] = 0.25 * (rows[y][from][x - 1] + rows[y][from][x + 1] + rows[y - 1][from][x] + rows[y + 1][from][x]);
        argo::barrier();
        if (!own && i >= 10)
            printf("both %.0f\n", now() - start);
    }
}

int main(int, char **argv) {
    argo::init(2 * HALF, 2 * HALF);
    argo::conew_array<char>(2 * HALF - (16 << 20));
    char *base = argo::backend::global_base();
    if (strcmp(argv[1], "faults") == 0)
        faults(argo::node_id(), base + (1 << 20));
    else
        solver(argo::node_id(), (double(*)[2][SIDE])(base + argo::backend::global_size() / 2) - SIDE / 2);
    argo::finalize();
}
