// The execution domain (personality(2)), here without random addresses.
//
// expect: moves
#include "state.h"
#include <sys/personality.h>

int main(void)
{
	must(personality(ADDR_NO_RANDOMIZE | ADDR_COMPAT_LAYOUT));
	while (turn())
		same("the personality", personality(0xffffffff), ADDR_NO_RANDOMIZE | ADDR_COMPAT_LAYOUT);
}
