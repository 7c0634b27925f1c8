// A session keyring with a key in it.
//
// expect: refused: keyring
#include "state.h"
#include <linux/keyctl.h>

int main(void)
{
	must(syscall(SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, 0));
	long key = must(syscall(SYS_add_key, "user", "note", "text", 4, KEY_SPEC_SESSION_KEYRING));
	while (turn()) {
		char text[10];
		same("the length of the key", syscall(SYS_keyctl, KEYCTL_READ, key, text, sizeof text), 4);
	}
}
