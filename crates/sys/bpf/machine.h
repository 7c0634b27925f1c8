/* Packets between the nests and the machines that they are on.
 *
 * Each machine has an address of its own for the nests: MACHINES plus the number of its node. So no two connections
 * between programs and machines have the same addresses and ports, and a connection goes on wherever its program
 * moves. */
#pragma once

#include "packet.h"
#include "steer.h"

#define MACHINES 0xa9fe4400 /* 169.254.68.0/22; src/steer/entries.rs has the same */
#define LOOPBACK 0x7f000001 /* 127.0.0.1 */

static struct bpf_sock *(*const sk_lookup)(void *, struct bpf_sock_tuple *, __u32 size, __u64 netns, __u64 flags) = (void *)BPF_FUNC_skc_lookup_tcp;
static long (*const sk_release)(void *) = (void *)BPF_FUNC_sk_release;
static long (*const sk_assign)(struct __sk_buff *, void *socket, __u64 flags) = (void *)BPF_FUNC_sk_assign;
static __u64 (*const netns_cookie)(void *) = (void *)BPF_FUNC_get_netns_cookie;

/* The hop whose machine has this address, or NOWHERE. */
INLINE __u16 machine_of(const struct packet *p, const __u8 *address)
{
  __u32 host = ntohl(*(const __be32 *)address);
  return p->family == 4 && (host & ~1023u) == MACHINES ? host & 1023 : NOWHERE;
}

/* The marks by which `nest_out` knows the packets that other programs hand to it. A packet of the nest has none, because it
 * loses its mark when it leaves the namespace. PERMITTED ones come back from the lobby (output.h). */
enum { OF_CONTAINER = 1, OF_OTHER_NODE = 2, PERMITTED = 4 };

INLINE int as_from_nest(struct __sk_buff *skb, const struct config *c, __u32 sender)
{
  skb->mark = sender;
  return redirect(c->nest_if, BPF_F_INGRESS);
}

/* The ports of the machine's 127.0.0.1 that are open to containers and other nodes: a bit for each. */
struct port_set {
  __u8 bits[8192];
};
struct {
  UINT(type, BPF_MAP_TYPE_ARRAY);
  UINT(max_entries, 1);
  TYPE(key, __u32);
  TYPE(value, struct port_set);
} localhost_ports SEC(".maps");

INLINE int may_reach_loopback(const struct packet *p, __u32 sender)
{
  if (!(sender & (OF_CONTAINER | OF_OTHER_NODE)))
    return 1;
  /* Byte by byte, because the verifier of Linux 6.12 knows no bounds of a swapped number. */
  const __u8 *port = (const __u8 *)&p->dport;
  __u32 zero = 0;
  struct port_set *open = map_lookup(&localhost_ports, &zero);
  return open && (open->bits[port[0] * 32 + port[1] / 8] >> (port[1] & 7) & 1);
}

/* The socket that listens at a segment's port on 127.0.0.1 alone, unless another one is there for the segment. The caller
 * releases it. */
INLINE struct bpf_sock *loopback_listener(struct __sk_buff *skb, const struct packet *p)
{
  if (p->kind != PORTS || p->proto != IPPROTO_TCP)
    return 0;
  struct bpf_sock_tuple ends = {};
  ends.ipv4.saddr = *(const __be32 *)p->src;
  ends.ipv4.daddr = *(const __be32 *)p->dst;
  ends.ipv4.sport = p->sport;
  ends.ipv4.dport = p->dport;
  struct bpf_sock *socket = sk_lookup(skb, &ends, sizeof ends.ipv4, BPF_F_CURRENT_NETNS, 0);
  if (socket) {
    sk_release(socket);
    return 0;
  }
  ends.ipv4.daddr = htonl(LOOPBACK);
  return sk_lookup(skb, &ends, sizeof ends.ipv4, BPF_F_CURRENT_NETNS, 0);
}

/* Lets a packet go up into the machine's network stack. A service that listens on 127.0.0.1 alone also gets the
 * connections of this nest's programs, which count as the machine's own. The service sees the true address of its peer. An
 * open connection has a socket of its own, so it goes on wherever its program moves. */
INLINE void deliver_to_machine(struct __sk_buff *skb, const struct packet *p, __u32 sender)
{
  struct bpf_sock *listener = loopback_listener(skb, p);
  if (!listener)
    return;
  if (may_reach_loopback(p, sender))
    sk_assign(skb, listener, 0);
  sk_release(listener);
}

/* Whether a connect(2) to the machine's 127.0.0.1 is meant for a program in a nest: only if nothing on the machine
 * listens on that port. */
INLINE int means_nest(struct bpf_sock_addr *call, const struct config *c)
{
  struct bpf_sock *caller = call->sk;
  if (!c || call->protocol != IPPROTO_TCP || netns_cookie(call) != c->machine)
    return 0;
  if (!caller || caller->bound_dev_if || caller->src_ip4)
    return 0;
  struct port_key port = {IPPROTO_TCP, 4, (__be16)call->user_port};
  if (!map_lookup(&ports, &port))
    return 0;
  struct bpf_sock_tuple ends = {};
  ends.ipv4.saddr = ends.ipv4.daddr = htonl(LOOPBACK);
  ends.ipv4.dport = port.port;
  struct bpf_sock *listener = sk_lookup(call, &ends, sizeof ends.ipv4, BPF_F_CURRENT_NETNS, 0);
  if (listener)
    sk_release(listener);
  return !listener;
}

/* Sees each connect(2) of the machine's programs. */
SEC("cgroup/connect4")
int machine_connect4(struct bpf_sock_addr *call)
{
  __u32 zero = 0;
  struct config *c = map_lookup(&config_of, &zero);
  if (call->user_ip4 == htonl(LOOPBACK) && means_nest(call, c))
    call->user_ip4 = *(__be32 *)c->inside4;
  return 1;
}

/* The same for an IPv6 socket that connects to an IPv4 address, ::ffff:127.0.0.1. */
SEC("cgroup/connect6")
int machine_connect6(struct bpf_sock_addr *call)
{
  __u32 zero = 0;
  struct config *c = map_lookup(&config_of, &zero);
  int mapped = !call->user_ip6[0] && !call->user_ip6[1] && call->user_ip6[2] == htonl(0xffff);
  if (mapped && call->user_ip6[3] == htonl(LOOPBACK) && means_nest(call, c))
    call->user_ip6[3] = *(__be32 *)c->inside4;
  return 1;
}
