// The base addresses of FS and GS (arch_prctl(2)).
//
// expect: moves
#include "state.h"
#include <asm/prctl.h>

int main(void)
{
	static long mine = 77;
	unsigned long fs, gs, now;
	must(syscall(SYS_arch_prctl, ARCH_SET_GS, &mine));
	must(syscall(SYS_arch_prctl, ARCH_GET_FS, &fs));
	while (turn()) {
		long value;
		must(syscall(SYS_arch_prctl, ARCH_GET_FS, &now));
		same("FS", now, fs);
		must(syscall(SYS_arch_prctl, ARCH_GET_GS, &gs));
		same("GS", gs, &mine);
		asm volatile("mov %%gs:0, %0" : "=r"(value));
		same("what GS points to", value, 77);
	}
}
