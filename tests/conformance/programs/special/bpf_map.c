// A BPF map.
//
// expect: refused: bpf
// as: root
#include "state.h"
#include <linux/bpf.h>

int main(void)
{
	union bpf_attr map = {.map_type = BPF_MAP_TYPE_ARRAY, .key_size = 4, .value_size = 8, .max_entries = 1};
	int file = must(syscall(SYS_bpf, BPF_MAP_CREATE, &map, sizeof map)), key = 0;
	for (uint64_t n = 1, got; turn(); n++) {
		union bpf_attr element = {.map_fd = file, .key = (uint64_t)&key, .value = (uint64_t)&n};
		must(syscall(SYS_bpf, BPF_MAP_UPDATE_ELEM, &element, sizeof element));
		element.value = (uint64_t)&got;
		must(syscall(SYS_bpf, BPF_MAP_LOOKUP_ELEM, &element, sizeof element));
		same("the element", got, n);
	}
}
