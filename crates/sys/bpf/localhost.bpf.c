/* Diverts and records the connections that programs make within their own node, see src/localhost.rs. */
#include "kernel.h"

/* The loader replaces these. The members are in the order of MEMBERS in localhost.rs. */
enum constant {
  FIRST_MAP = 0x7d100000,
  SECOND_MAP,
  TASK_SIGNAL = 0x7d110000,
  SIGNAL_PIDS,
  PID_LEVEL,
  PID_NUMBERS,
  NAMESPACE_INODE,
  CALL_ADDRESS,
  CALL_LENGTH,
  NEST_INODE,
};

#define TCP 6
#define INET 2
#define DATAGRAM 2
#define PIDTYPE_SID 3
#define UPID_BYTES 16
#define MAX_LEVELS 6
#define NAME_BYTES 108
#define MAPPED htonl(0xffff)
#define PROCEED 1

static long (*const assign)(struct bpf_sk_lookup *, struct bpf_sock *, __u64 flags) = (void *)BPF_FUNC_sk_assign;
static long (*const release)(struct bpf_sock *) = (void *)BPF_FUNC_sk_release;

/* The first map gives the index of a listener in the second. A lookup by sock_diag(7) has no remote port. */
SEC("sk_lookup")
int divert(struct bpf_sk_lookup *call)
{
  if (call->protocol != TCP || !call->remote_port)
    return SK_PASS;
  volatile struct bpf_sk_lookup *fields = call;
  __u32 key[5] = {fields->local_ip6[0], fields->local_ip6[1], fields->local_ip6[2], fields->local_ip6[3], call->local_port};
  __u32 four = fields->local_ip4;
  if (call->family == INET)
    key[2] = MAPPED, key[3] = four;
  __u32 *index = map_lookup(MAP(FIRST_MAP), key);
  struct bpf_sock *listener = index ? map_lookup(MAP(SECOND_MAP), index) : 0;
  if (listener) {
    assign(call, listener, 0);
    release(listener);
  }
  return SK_PASS;
}

/* A call of a unix socket has the port 0. */
struct call {
  __u32 session, port;
  union {
    __u32 address[4];
    char name[NAME_BYTES];
  };
};

/* The first map gets the time of the call, under the caller's session in the nest. */
INLINE void record(struct call *call)
{
  __u64 session = read(POINTER(current_task(), TASK_SIGNAL) + OFFSET(SIGNAL_PIDS) + 8 * PIDTYPE_SID, 8);
  __u64 deepest = NUMBER(session, PID_LEVEL), now = ktime_coarse();
  for (__u64 level = 1; level <= MAX_LEVELS && level <= deepest; level++) {
    __u64 number = session + OFFSET(PID_NUMBERS) + UPID_BYTES * level;
    if (NUMBER(read(number + 8, 8), NAMESPACE_INODE) == (__u32)OFFSET(NEST_INODE)) {
      call->session = read(number, 4);
      __u64 *last = map_lookup(MAP(FIRST_MAP), call);
      if (last)
        *last = now;
      else
        map_update(MAP(FIRST_MAP), call, &now, BPF_ANY);
      return;
    }
  }
}

INLINE int record_tcp(struct bpf_sock_addr *to, __u32 third, __u32 last)
{
  if (to->protocol == TCP && (third == MAPPED ? ntohl(last) >> 24 == 127 : !third && last == htonl(1))) {
    struct call call = {.port = ntohs(to->user_port), .name = {}};
    call.address[2] = third, call.address[3] = last;
    record(&call);
  }
  return PROCEED;
}

SEC("cgroup/connect4")
int record_four(struct bpf_sock_addr *to)
{
  return record_tcp(to, MAPPED, to->user_ip4);
}

SEC("cgroup/connect6")
int record_six(struct bpf_sock_addr *to)
{
  return to->user_ip6[0] || to->user_ip6[1] ? PROCEED : record_tcp(to, to->user_ip6[2], to->user_ip6[3]);
}

/* The parser of objects knows no section for the hook of unix sockets. */
SEC("cgroup/bind4")
int record_unix(struct bpf_sock_addr *to)
{
  if (to->type == DATAGRAM)
    return PROCEED;
  struct call call = {.name = {}};
  __u64 name = POINTER((__u64)to, CALL_ADDRESS) + 2, length = NUMBER((__u64)to, CALL_LENGTH) - 2;
  __u64 with_end = length + 1;
  /* The verifier of Linux 6.12 knows a bound only of the register that was compared, so no copy may be passed. */
  asm volatile("" : "+r"(length), "+r"(with_end));
  if (length < 1 || length > NAME_BYTES)
    return PROCEED;
  if (with_end > NAME_BYTES)
    with_end = NAME_BYTES;
  /* A path can be followed by any bytes. An abstract name begins with a zero. */
  if (read(name, 1))
    read_string(call.name, with_end, name);
  else
    read_kernel(call.name, length, name);
  record(&call);
  return PROCEED;
}
