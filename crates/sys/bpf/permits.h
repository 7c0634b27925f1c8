/* The tables by which the machine's output rules bind programs (output.h). crates/sys/src/steer/output.rs has the same
 * layout. */
#pragma once

#include "passages.h"

/* How long the datagrams of a new flow keep their order by following those that are in the lobby. A sender that is faster
 * than the daemon would otherwise stay there. */
#define FOLLOWS (SECOND / 10)

/* A *permit* lets the datagrams or pings of one flow leave without a question. TCP needs none: only its SYN is asked about. */
struct permit {
  __u64 socket;     /* its cookie, because another user may get the port next; 0: any socket may answer this client */
  __u64 granted_ns; /* 0: it is not granted */
  __u64 used_ns;
  __u32 last; /* the ticket of the flow's last packet in the lobby; 0: there is none */
  __u32 pad;
};

struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 65536);
  TYPE(key, struct flow_key);
  TYPE(value, struct permit);
} permits SEC(".maps");

/* How a packet is about to leave. */
enum way { BY_PORTAL, BY_GATEWAY, TO_MACHINE, TO_LOOPBACK };

/* What the daemon must know of a packet in the lobby. The packet has the key, its *ticket*, as its sender's hardware address. */
struct question {
  struct flow_key flow;
  __u64 socket;
  __u64 asked_ns;
  __u32 user;
  __u32 group;
  __u32 device;  /* by which this node's portal will send it; 0: by none, or another node sends it */
  __u16 hop;     /* the portal, the gateway or the machine */
  __u16 payload; /* the offset of a datagram's bytes in the frame; 0: it has none */
  __u8 way;
  __u8 sender;
  __u16 pad;
  __u32 epoch; /* the low bits of that of its entry in `flows`, if it had one that was not held */
};

struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 8192);
  TYPE(key, __u32);
  TYPE(value, struct question);
} questions SEC(".maps");

/* How the packet of a daemon's trial has left the output chains. The key is the cookie of its socket. */
struct trial {
  __u8 src[16];
  __u8 dst[16];
  __u32 device; /* 0: it has not left them */
  __be16 dport;
  __u8 proto;
  __u8 pad;
} __attribute__((aligned(8)));

struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 4096);
  TYPE(key, __u64);
  TYPE(value, struct trial);
} trials SEC(".maps");

INLINE int is_valid(const struct permit *permit, __u64 now)
{
  return permit && permit->granted_ns && (__s64)(now - permit->used_ns) <= (__s64)LINGERS;
}

/* Lets programs answer a datagram that comes from outside of the nests. */
INLINE void permit_answers(const struct config *c, const struct packet *p)
{
  if (p->kind != PORTS || p->proto != IPPROTO_UDP || same(p->src, inside(c, p)) || number_of(c, p, p->src))
    return;
  struct flow_key k;
  destination(p, &k);
  __u64 now = ktime_coarse();
  struct permit *known = map_lookup(&permits, &k);
  if (is_valid(known, now)) {
    known->used_ns = now;
    return;
  }
  struct permit answers = {.granted_ns = now, .used_ns = now};
  map_update(&permits, &k, &answers, BPF_ANY);
}
