// Ranks of Open MPI exchange a sum and a large block for ever, and check both. The first one prints a line now and then.

#include <err.h>
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

enum { WORDS = 16384 };

int main(int argc, char **argv) {
    static long sent[WORDS], got[WORDS];
    int rank, ranks;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    int next = (rank + 1) % ranks, previous = (rank + ranks - 1) % ranks;
    for (long round = 0;; round++, usleep(5000)) {
        long sum;
        MPI_Allreduce(&round, &sum, 1, MPI_LONG, MPI_SUM, MPI_COMM_WORLD);
        if (sum != round * ranks) errx(1, "round %ld has the sum %ld", round, sum);
        for (int i = 0; i < WORDS; i++) sent[i] = round * i + rank;
        MPI_Sendrecv(sent, WORDS, MPI_LONG, next, 0, got, WORDS, MPI_LONG, previous, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
        for (int i = 0; i < WORDS; i++)
            if (got[i] != round * i + previous) errx(1, "round %ld has a wrong word %d", round, i);
        if (rank == 0 && round % 10 == 0) {
            printf("\nround %ld\n", round);
            fflush(stdout);
        }
    }
}
