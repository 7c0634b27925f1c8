/* Copies bytes of the kernel's memory into a map, see src/bpf/memory.rs. */
#include "kernel.h"

enum map { WINDOW = 0x7d100000 };

/* As in memory.rs. */
#define WINDOW_BYTES 4096

INLINE void *window(void)
{
  __u32 first = 0;
  return map_lookup(MAP(WINDOW), &first);
}

/* Takes an address and a length. Returns 0 if all of it could be read. */
SEC("raw_tp/copy_bytes")
int copy_bytes(__u64 *arguments)
{
  void *copy = window();
  __u64 length = arguments[1];
  if (!copy || length > WINDOW_BYTES)
    return 1;
  return read_kernel(copy, length, arguments[0]) != 0;
}

SEC("raw_tp/own_task")
int own_task(__u64 *arguments)
{
  __u64 *address = window();
  if (!address)
    return 1;
  *address = current_task();
  return 0;
}

char LICENCE[] SEC("license") = "GPL";
