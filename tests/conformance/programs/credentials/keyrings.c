// A key in the keyring of a process (keyrings(7)).
//
// expect: refused: keyring
#include "state.h"
#include <linux/keyctl.h>

int main(void)
{
	long key = must(syscall(SYS_add_key, "user", "note", "text", 4, KEY_SPEC_PROCESS_KEYRING));
	while (turn()) {
		char text[10];
		same("the length of the key", syscall(SYS_keyctl, KEYCTL_READ, key, text, sizeof text), 4);
	}
}
