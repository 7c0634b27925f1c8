// A context of Linux AIO (io_setup(2)).
//
// expect: moves
#include "state.h"
#include <linux/aio_abi.h>

int main(void)
{
	aio_context_t context = 0;
	must(syscall(SYS_io_setup, 4, &context));
	int file = must(open("file", O_RDWR | O_CREAT, 0600));
	while (turn()) {
		struct iocb request = {.aio_lio_opcode = IOCB_CMD_PWRITE, .aio_fildes = file, .aio_buf = (uint64_t) "text", .aio_nbytes = 4};
		struct iocb *requests[] = {&request};
		struct io_event done;
		same("requests that were taken", syscall(SYS_io_submit, context, 1, requests), 1);
		same("requests that are done", syscall(SYS_io_getevents, context, 1, 1, &done, 0), 1);
		same("the result", done.res, 4);
	}
}
