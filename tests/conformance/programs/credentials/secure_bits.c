// The secure bits, which make root an ordinary user.
//
// expect: moves
// as: root
#include "state.h"
#include <linux/securebits.h>

int main(void)
{
	int bits = SECBIT_NOROOT | SECBIT_NOROOT_LOCKED | SECBIT_KEEP_CAPS;
	must(prctl(PR_SET_SECUREBITS, bits));
	while (turn())
		same("the secure bits", prctl(PR_GET_SECUREBITS), bits);
}
