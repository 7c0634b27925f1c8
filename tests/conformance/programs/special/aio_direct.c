// Direct reads by Linux AIO, always some in flight, and a thread that waits for another context.
//
// expect: moves
#include "state.h"
#include <linux/aio_abi.h>

enum { BLOCKS = 8, BYTES = 4096 };

static void *wait_for_nothing(void *unused)
{
	aio_context_t context = 0;
	struct io_event done;
	must(syscall(SYS_io_setup, 500, &context));
	for (;;)
		same("results of an idle context", syscall(SYS_io_getevents, context, 1, 1, &done, &(struct timespec){0, 300000000}), 0);
	return unused;
}

int main(void)
{
	pthread_t waiter;
	pthread_create(&waiter, 0, wait_for_nothing, 0);
	aio_context_t context = 0;
	must(syscall(SYS_io_setup, 64, &context));
	char (*blocks)[BYTES] = must(mmap(0, BLOCKS * BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
	int file = must(open("file", O_RDWR | O_CREAT | O_DIRECT, 0600));
	for (int i = 0; i < BLOCKS; i++)
		memset(blocks[i], i + 1, BYTES);
	must(write(file, blocks, BLOCKS * BYTES));
	while (turn())
		for (int round = 0; round < 20; round++) {
			struct iocb requests[BLOCKS], *all[BLOCKS];
			struct io_event done[BLOCKS];
			memset(blocks, 0, BLOCKS * BYTES);
			for (int i = 0; i < BLOCKS; i++) {
				requests[i] = (struct iocb){.aio_lio_opcode = IOCB_CMD_PREAD, .aio_fildes = file, .aio_buf = (uint64_t)blocks[i], .aio_nbytes = BYTES, .aio_offset = i * BYTES};
				all[i] = &requests[i];
			}
			same("requests that were taken", syscall(SYS_io_submit, context, BLOCKS, all), BLOCKS);
			for (int left = BLOCKS; left > 0;)
				left -= must(syscall(SYS_io_getevents, context, 1, left, done, 0));
			for (int i = 0; i < BLOCKS; i++)
				same("the last byte of a block", blocks[i][BYTES - 1], i + 1);
		}
}
