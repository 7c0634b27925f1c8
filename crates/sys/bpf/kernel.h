/* Reads the structures of the running kernel. */
#pragma once

#include "bpf.h"

static __u64 (*const current_task)(void) = (void *)BPF_FUNC_get_current_task;
static long (*const read_kernel)(void *to, __u32 length, __u64 from) = (void *)BPF_FUNC_probe_read_kernel;
static long (*const read_string)(void *to, __u32 length, __u64 from) = (void *)BPF_FUNC_probe_read_kernel_str;

/* The loader replaces the constant by the member's offset in the running kernel. */
#define OFFSET(member)                                                                                                 \
  ({                                                                                                                   \
    __u64 offset;                                                                                                      \
    asm("%0 = %1" : "=r"(offset) : "i"(member));                                                                       \
    offset;                                                                                                            \
  })
#define MAP(constant)                                                                                                  \
  ({                                                                                                                   \
    void *map;                                                                                                         \
    asm("%0 = %1 ll" : "=r"(map) : "i"(constant));                                                                     \
    map;                                                                                                               \
  })

#define POINTER(base, member) read((base) + OFFSET(member), 8)
#define NUMBER(base, member) read((base) + OFFSET(member), 4)

/* A read that fails gives zero. */
INLINE __u64 read(__u64 address, __u32 length)
{
  __u64 value = 0;
  read_kernel(&value, length, address);
  return value;
}
