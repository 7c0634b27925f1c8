// Segments of its own in the local descriptor table (modify_ldt(2)).
//
// expect: moves
// needs: a kernel with CONFIG_MODIFY_LDT_SYSCALL
#include "state.h"
#include <asm/ldt.h>

int main(void)
{
	struct user_desc segment = {.entry_number = 0, .base_addr = 0x1000, .limit = 0xfff, .seg_32bit = 1, .useable = 1};
	if (syscall(SYS_modify_ldt, 1, &segment, sizeof segment))
		absent("modify_ldt: %s", strerror(errno));
	segment = (struct user_desc){5, 0x89abcdef, 0xedcba, .contents = 2, .read_exec_only = 1, .limit_in_pages = 1, .useable = 1};
	must(syscall(SYS_modify_ldt, 0x11, &segment, sizeof segment));
	char before[64];
	must(syscall(SYS_modify_ldt, 0, before, sizeof before));
	while (turn()) {
		char table[64] = "";
		must(syscall(SYS_modify_ldt, 0, table, sizeof table));
		same("the table", memcmp(table, before, sizeof table), 0);
	}
}
