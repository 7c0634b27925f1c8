// Floating-point and vector registers, and the control words that say how numbers are rounded.
//
// expect: moves
#include "state.h"
#include <fenv.h>
#include <math.h>

int main(void)
{
	must(fesetround(FE_UPWARD));
	while (turn()) {
		double seen;
		// All of it stays in registers while it sleeps.
		asm volatile("movq %1, %%xmm7\n\t"
			     "mov $35, %%eax\n\t" // nanosleep
			     "mov %2, %%rdi\n\t"
			     "xor %%esi, %%esi\n\t"
			     "syscall\n\t"
			     "movq %%xmm7, %0"
			     : "=r"(seen)
			     : "r"(M_PI), "r"(&(struct timespec){0, 30000000})
			     : "rax", "rcx", "r11", "rdi", "rsi", "xmm7", "memory");
		same("a register over a sleep", seen == M_PI, 1);
		same("the rounding", fegetround(), FE_UPWARD);
		volatile double one = 1, three = 3;
		same("a third is rounded up", one / three * 3 >= 1, 1);
	}
}
