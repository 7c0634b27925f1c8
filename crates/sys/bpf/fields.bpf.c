/* Reads fields of open files that no system call shows, see src/bpf/fields.rs. The argument of each program is a
 * descriptor of its caller. */
#include "bpf.h"

/* The loader finds these members in the kernel's own types. */
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct file {
  void *private_data;
};
struct fdtable {
  struct file **fd;
};
struct files_struct {
  struct fdtable *fdt;
};
struct task_struct {
  struct files_struct *files;
};
struct sock {
  int sk_err;
};
struct socket {
  struct sock *sk;
};
struct inet_sock {
  int mc_index;
};
struct idr {
  unsigned idr_next;
};
struct inotify_group_private_data {
  struct idr idr;
};
struct fsnotify_group {
  struct inotify_group_private_data inotify_data;
};
#pragma clang attribute pop

static struct task_struct *(*const current_task)(void) = (void *)BPF_FUNC_get_current_task;
static long (*const read_kernel)(void *to, __u32 length, const void *from) = (void *)BPF_FUNC_probe_read_kernel;

/* A read that fails gives zero. */
#define READ(field)                                                                                                    \
  ({                                                                                                                   \
    __u64 value = 0;                                                                                                   \
    read_kernel(&value, sizeof(field), &(field));                                                                      \
    (typeof(field))value;                                                                                              \
  })

INLINE void *private_data(__u64 descriptor)
{
  struct task_struct *task = current_task();
  struct files_struct *files = READ(task->files);
  struct fdtable *table = READ(files->fdt);
  struct file **all = READ(table->fd);
  struct file *file = READ(all[descriptor]);
  return READ(file->private_data);
}

SEC("raw_tp/next_watch")
int next_watch(__u64 *arguments)
{
  struct fsnotify_group *group = private_data(arguments[0]);
  return READ(group->inotify_data.idr.idr_next);
}

SEC("raw_tp/multicast_device")
int multicast_device(__u64 *arguments)
{
  struct socket *socket = private_data(arguments[0]);
  struct inet_sock *inet = (void *)READ(socket->sk);
  return READ(inet->mc_index);
}

char LICENCE[] SEC("license") = "GPL";
