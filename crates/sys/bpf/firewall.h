/* Asks the machine's firewall whether a client may come in.
 *
 * The programs at a device run before netfilter. So the first packet of a client *knocks*: it goes up the machine's
 * stack as any other, and a copy waits in the backlog of this CPU. If the packet passes all input chains, `admit` takes
 * it out and opens a passage. The copy is handled after that, and is dropped if there is no passage. A packet that the
 * machine redirects to somebody else, such as a container, never comes to `admit`. */
#pragma once

#include "passages.h"

/* How long a knock counts. A firewall may ask a process about it. */
#define KNOCK_LASTS SECOND

enum { OTHER_HOST = 3 }; /* PACKET_OTHERHOST */

/* The key of the outer entry that a packet of the world needs. */
INLINE void outer_key(const struct packet *p, struct passage_key *k)
{
  destination(p, &k->flow);
  if (p->kind == ERROR)
    __builtin_memcpy(k->address, p->inner_src, 16);
  else
    __builtin_memcpy(k->address, p->dst, 16);
}

/* Whether a passage has ended: it is closed or carries datagrams, and has been idle for long. */
INLINE int is_over(const struct passage_key *k, const struct passage *outer)
{
  __s64 lingers = k->flow.peer_port == htons(DNS) ? QUESTION_LINGERS : LINGERS;
  return (outer->closed || k->flow.proto != IPPROTO_TCP) && (__s64)(ktime_coarse() - outer->used_ns) > lingers;
}

/* The outer entry of a key in `called` or `dialled`, unless its passage has ended. */
INLINE struct passage *living(void *table, const struct passage_key *k)
{
  struct passage *outer = map_lookup(table, k);
  return outer && !is_over(k, outer) ? outer : 0;
}

static struct bpf_sock *(*const sk_lookup_udp)(void *, struct bpf_sock_tuple *, __u32 size, __u64 netns, __u64 flags) = (void *)BPF_FUNC_sk_lookup_udp;

enum use { UNUSED, LISTENED, TAKEN };

/* Whether a socket of the machine would get the packets of an outer key. */
INLINE enum use use_by_machine(struct __sk_buff *skb, const struct passage_key *k)
{
  struct bpf_sock_tuple ends = {};
  struct bpf_sock *socket;
  __u32 size;
  if (k->flow.family == 4) {
    ends.ipv4.saddr = *(const __be32 *)k->flow.peer;
    ends.ipv4.daddr = *(const __be32 *)k->address;
    ends.ipv4.sport = k->flow.peer_port;
    ends.ipv4.dport = k->flow.port;
    size = sizeof ends.ipv4;
  } else {
    __builtin_memcpy(ends.ipv6.saddr, k->flow.peer, 16);
    __builtin_memcpy(ends.ipv6.daddr, k->address, 16);
    ends.ipv6.sport = k->flow.peer_port;
    ends.ipv6.dport = k->flow.port;
    size = sizeof ends.ipv6;
  }
  if (k->flow.proto == IPPROTO_UDP && (socket = sk_lookup_udp(skb, &ends, size, BPF_F_CURRENT_NETNS, 0))) {
    sk_release(socket);
    return TAKEN;
  }
  if (k->flow.proto != IPPROTO_TCP || !(socket = sk_lookup(skb, &ends, size, BPF_F_CURRENT_NETNS, 0)))
    return UNUSED;
  enum use use = socket->state == BPF_TCP_LISTEN ? LISTENED : TAKEN;
  sk_release(socket);
  return use;
}

/* Gives a packet of a device without Ethernet headers such a header. */
INLINE long frame(struct __sk_buff *skb, int bare)
{
  __be16 type = skb->protocol;
  return bare && (skb_change_head(skb, ETH_HLEN, 0) || skb_store(skb, 12, &type, 2, 0));
}

/* Hands a packet of the world to `park_in`, behind the copies of those that have knocked. On the way it loses the route
 * that the loopback device has left on it. */
INLINE int to_second_look(struct __sk_buff *skb, const struct config *c, int bare)
{
  return frame(skb, bare) ? drop(ODD) : redirect(c->park_if, BPF_F_INGRESS);
}

INLINE int knock(struct __sk_buff *skb, const struct config *c, const struct passage_key *k, int bare)
{
  struct passage asked = {.used_ns = ktime_coarse(), .ifindex = skb->ifindex, .port = k->flow.port};
  struct passage *before = map_lookup(&called, k);
  asked.has_alias = before && !before->closed ? before->has_alias : 0;
  map_delete(&called, k);
  map_update(&knocks, k, &asked, BPF_ANY);
  if (!frame(skb, bare))
    clone_redirect(skb, c->park_if, BPF_F_INGRESS);
  return NEXT;
}

/* The connections that the machine's IPsec policies cover. A protocol or a port of 0 stands for all. */
struct selector {
  __u32 length; /* in bits; only the peer's address is cut short */
  __u8 proto;
  __u8 family;
  __be16 port;
  __be16 peer_port;
  __u16 pad;
  __u8 address[16];
  __u8 peer[16];
};
struct {
  UINT(type, BPF_MAP_TYPE_LPM_TRIE);
  UINT(max_entries, 65536);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct selector);
  TYPE(value, __u32);
} protected SEC(".maps");

/* Whether IPsec must protect the packets of a client. Those of programs would pass in the clear. */
INLINE int is_protected(const struct passage_key *k)
{
  struct selector s = {.length = 8 * (sizeof s - sizeof s.length), .family = k->flow.family};
  __builtin_memcpy(s.address, k->address, 16);
  __builtin_memcpy(s.peer, k->flow.peer, 16);
#pragma unroll
  for (int given = 0; given < 8; given++) {
    s.proto = given & 1 ? k->flow.proto : 0;
    s.port = given & 2 ? k->flow.port : 0;
    s.peer_port = given & 4 ? k->flow.peer_port : 0;
    if (map_lookup(&protected, &s))
      return 1;
  }
  return 0;
}

/* The kernel's struct bpf_nf_ctx. */
struct hook {
  void *state;
  void *skb;
};

enum { NF_DROP = 0, NF_ACCEPT = 1 };

/* bpf_dynptr_from_skb. The loader writes its number in this kernel here, see src/steer/load.rs. */
static long (*const view_of)(void *skb, __u64 flags, struct bpf_dynptr *view) = (void *)0x7ffd;
static long (*const view_read)(void *to, __u32 length, struct bpf_dynptr *view, __u32 at, __u64 flags) = (void *)BPF_FUNC_dynptr_read;

/* The last hook of netfilter for packets to the machine. The loader knows its type by its name. */
SEC("classifier")
int admit(struct hook *hook)
{
  struct bpf_dynptr view;
  struct passage_key k = {};
  union {
    struct iphdr four;
    struct ipv6hdr six;
  } ip;
  __u32 l4;
  if (view_of(hook->skb, 0, &view) || view_read(&ip, sizeof ip.four, &view, 0, 0))
    return NF_ACCEPT;
  if (ip.four.version == 4) {
    k.flow.family = 4;
    k.flow.proto = ip.four.protocol;
    *(__be32 *)k.flow.peer = ip.four.saddr;
    *(__be32 *)k.address = ip.four.daddr;
    l4 = ip.four.ihl * 4;
  } else {
    if (view_read(&ip, sizeof ip.six, &view, 0, 0))
      return NF_ACCEPT;
    k.flow.family = 6;
    k.flow.proto = ip.six.nexthdr;
    __builtin_memcpy(k.flow.peer, &ip.six.saddr, 16);
    __builtin_memcpy(k.address, &ip.six.daddr, 16);
    l4 = sizeof ip.six;
    if (k.flow.proto == 44) { /* IPv6 reassembles after this hook */
      __be16 fragment[2];
      if (view_read(fragment, 4, &view, l4, 0) || (fragment[1] & htons(0xfff8)))
        return NF_ACCEPT;
      k.flow.proto = ntohs(fragment[0]) >> 8;
      l4 += 8;
    }
  }
  __be16 both[2];
  if (view_read(both, 4, &view, l4, 0))
    return NF_ACCEPT;
  k.flow.peer_port = both[0];
  k.flow.port = both[1];
  struct passage *asked = map_lookup(&knocks, &k);
  if (!asked || (__s64)(ktime() - asked->used_ns) > (__s64)KNOCK_LASTS)
    return NF_ACCEPT;
  if (!is_protected(&k))
    map_update(&called, &k, asked, BPF_ANY);
  return NF_DROP;
}
