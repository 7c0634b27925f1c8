// The wide vector registers (AVX) and the x87 unit, while the thread computes.
//
// expect: moves
// needs: a processor with AVX
#include "state.h"

int main(void)
{
	if (!__builtin_cpu_supports("avx"))
		absent("no AVX");
	uint64_t in[4] = {1, 2, 3, 4}, out[4];
	unsigned short control = 0x0c7f, got;
	asm volatile("fldcw %0" : : "m"(control));
	while (turn()) {
		asm volatile("vmovdqu %1, %%ymm9\n\t"
			     "fldpi\n\t"
			     "mov $30000000, %%rcx\n"
			     "1: dec %%rcx\n\t"
			     "jnz 1b\n\t"
			     "fstp %%st(0)\n\t"
			     "vmovdqu %%ymm9, %0"
			     : "=m"(out)
			     : "m"(in)
			     : "rcx", "xmm9", "st", "memory");
		same("the register", memcmp(in, out, sizeof in), 0);
		asm volatile("fnstcw %0" : "=m"(got));
		same("the control word", got, control);
	}
}
