// Results of Linux AIO that the program has not read yet, and the position of their ring.
//
// expect: moves
#include "state.h"
#include <linux/aio_abi.h>

/* The header of the ring, as libaio reads it. */
struct ring {
	unsigned id, slots, head, tail;
};

static void submit(aio_context_t context, int file, uint64_t number)
{
	struct iocb request = {.aio_data = number, .aio_lio_opcode = IOCB_CMD_PWRITE, .aio_fildes = file, .aio_buf = (uint64_t) "text", .aio_nbytes = 4};
	struct iocb *requests[] = {&request};
	same("requests that were taken", syscall(SYS_io_submit, context, 1, requests), 1);
}

int main(void)
{
	enum { UNREAD = 70, STEP = 37 };
	aio_context_t context = 0;
	must(syscall(SYS_io_setup, 200, &context));
	volatile struct ring *ring = (struct ring *)context;
	int file = must(open("file", O_RDWR | O_CREAT, 0600));
	uint64_t sent = 0, got = 0;
	while (sent < UNREAD)
		submit(context, file, sent++);
	while (turn()) {
		same("the head", ring->head, got % ring->slots);
		same("the tail", ring->tail, sent % ring->slots);
		for (int i = 0; i < STEP; i++) {
			struct io_event done;
			same("requests that are done", syscall(SYS_io_getevents, context, 1, 1, &done, 0), 1);
			same("the request's number", done.data, got++);
			same("the result", done.res, 4);
			submit(context, file, sent++);
		}
	}
}
