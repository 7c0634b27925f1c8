// Memory with a descriptor that may not be executed or changed (seals).
//
// expect: moves
// needs: memfd_create with MFD_NOEXEC_SEAL (Linux 6.3)
#include "state.h"
#ifndef MFD_NOEXEC_SEAL
#define MFD_NOEXEC_SEAL 8U
#endif

int main(void)
{
	int memory = memfd_create("sealed", MFD_NOEXEC_SEAL | MFD_ALLOW_SEALING);
	struct stat before, now;
	if (memory == -1)
		absent("%s", strerror(errno));
	must(write(memory, "text", 4));
	must(fcntl(memory, F_ADD_SEALS, F_SEAL_WRITE | F_SEAL_GROW));
	int seals = must(fcntl(memory, F_GET_SEALS));
	must(fstat(memory, &before));
	while (turn()) {
		char text[5] = "";
		must(fstat(memory, &now));
		same("its mode", now.st_mode, before.st_mode);
		same("its seals", fcntl(memory, F_GET_SEALS), seals);
		same("writing to it", pwrite(memory, "more", 4, 0), -1);
		same("reading it", pread(memory, text, 4, 0), 4);
		same("what is in it", strcmp(text, "text"), 0);
	}
}
