/* A portal translates between the inside address and its machine's own addresses (passages.h).
 *
 * The machine comes first: a packet for which it has a socket is never taken. */
#pragma once

#include "firewall.h"
#include "forward.h"
#include "refusal.h"
#include "steps.h"

#define LOOPBACK_IF 1
/* How many ports are tried for a new connection. */
#define TRIES 8
/* Stands for the device of a packet that goes up the machine's stack as it is, see `divert`. */
#define UNTRANSLATED 0x7fffffff

/* BPF_FIB_LOOKUP_SKIP_NEIGH and BPF_FIB_LOOKUP_SRC, which older headers lack. */
enum { WITHOUT_NEIGHBOUR = 1 << 2, WITH_SOURCE = 1 << 4 };

/* Whether a packet is the answer of a name server on the machine's loopback address to a program. */
INLINE int is_from_local_resolver(struct __sk_buff *skb, const struct packet *p)
{
  if (skb->ifindex != LOOPBACK_IF || p->kind == LATER || is_opening(p))
    return 0;
  if ((p->kind == ERROR ? p->dport : p->sport) != htons(DNS))
    return 0;
  struct passage_key k;
  outer_key(p, &k);
  return living(&dialled, &k) && use_by_machine(skb, &k) != TAKEN;
}

/* Handles a packet that arrives at a device of the machine. It is the machine's, unless it belongs to a passage, or a
 * program listens on its port. A connection whose passage was pushed out of the table knocks again. */
INLINE int at_node_address(struct __sk_buff *skb, const struct config *c, struct packet *p, int bare)
{
  if (p->kind == PING || p->kind == OTHER || skb->pkt_type != 0)
    return NEXT;
  if (!is_own(p, p->dst))
    return is_from_local_resolver(skb, p) ? to_second_look(skb, c, bare) : NEXT;
  if (p->kind == LATER) {
    struct piece *first = piece_of(p, ARRIVING);
    return first && same(first->address, p->dst) && !first->number ? to_second_look(skb, c, bare) : NEXT;
  }
  if (p->first) {
    /* The number of an earlier packet may come again. */
    struct fragment_key name;
    fragment_name(p, ARRIVING, &name);
    map_delete(&pieces, &name);
  }
  struct passage_key k;
  struct passage *outer = 0;
  outer_key(p, &k);
  if (!is_opening(p) && !(outer = living(&dialled, &k)))
    outer = living(&called, &k);
  if (outer) {
    if (use_by_machine(skb, &k) == TAKEN)
      return NEXT;
    if (p->kind == PORTS)
      outer->ifindex = skb->ifindex;
    note_piece(p, ARRIVING, p->dst, 0);
    return to_second_look(skb, c, bare);
  }
  struct port_key port = {p->proto, p->family, p->dport};
  if (p->kind != PORTS || !map_lookup(&ports, &port) || is_withheld(c, p))
    return NEXT;
  /* A client with one of our own addresses would pass for a program or a machine of the cluster. */
  int is_forged = same(p->src, inside(c, p)) || is_outside(c, p, p->src) || portal_named(p, p->src) != NOWHERE;
  if (is_forged || number_of(c, p, p->src) || use_by_machine(skb, &k) != UNUSED) {
    map_delete(&knocks, &k);
    return NEXT;
  }
  return knock(skb, c, &k, bare);
}

/* Steers a packet that `at_node_address` has taken or copied. */
INLINE int from_portal(struct __sk_buff *skb, const struct config *c, struct packet *p)
{
  if (p->kind == LATER)
    return name_portal(skb, p, 0, c->self) ? drop(ODD) : go_on(skb, TO_INSIDE, NOWHERE, OUTSIDE);
  struct passage_key k;
  outer_key(p, &k);
  struct passage *outer = is_opening(p) ? 0 : living(&dialled, &k);
  int is_called = !outer;
  if (!outer && !(outer = living(&called, &k)))
    return drop(CLOSED);
  outer->used_ns = ktime_coarse();
  if (p->kind == PORTS && (p->flags & (TCP_FIN | TCP_RST)))
    outer->closed = 1;
  struct passage inner = {.port = k.flow.port};
  __builtin_memcpy(inner.address, k.address, 16);
  __builtin_memset(k.address, 0, 16);
  k.flow.port = outer->port;
  int error = p->kind == ERROR;
  if (is_opening(p)) {
    inner.syn = tcp_number(skb, p, SEQUENCE);
    if (has_other_passage(&k, inner.address) || has_other_portal(&k.flow, c->self))
      outer->has_alias = 1;
  }
  if ((inner.has_alias = outer->has_alias)) {
    k.flow.peer_port = alias_of(k.flow.peer_port, c->self);
    if (rewrite_port(skb, p, !error, k.flow.peer_port))
      return drop(ODD);
    if (!error)
      p->sport = k.flow.peer_port;
  }
  if (is_called) {
    struct passage *known = is_opening(p) ? 0 : map_lookup(&called, &k);
    if (!known || !same(known->address, inner.address))
      map_update(&called, &k, &inner, BPF_ANY);
  }
  if (rewrite_port(skb, p, error, k.flow.port) || (error && rewrite_inner(skb, p, 1, inside(c, p))))
    return drop(ODD);
  if (!error)
    p->dport = k.flow.port;
  if (!is_called && p->family == 4 && outer->address[0]) {
    __builtin_memcpy(k.flow.peer, outer->address, 16);
    if (rewrite(skb, p, 1, k.flow.peer) || (error && rewrite_inner(skb, p, 0, k.flow.peer)))
      return drop(ODD);
  }
  if (name_portal(skb, p, 0, c->self))
    return drop(ODD);
  return go_on(skb, TO_INSIDE, NOWHERE, OUTSIDE);
}

/* Asks the machine's routes for the way to an IPv4 address. The kernel answers only for a device that forwards, which
 * the park does. */
INLINE int route4(struct __sk_buff *skb, const struct config *c, const struct packet *p, __be32 from, struct bpf_fib_lookup *way)
{
  __builtin_memset(way, 0, sizeof *way);
  way->family = 2; /* AF_INET */
  way->ifindex = c->park_if;
  way->ipv4_src = from;
  way->ipv4_dst = *(const __be32 *)p->dst;
  long found = fib_lookup(skb, way, sizeof *way, WITHOUT_NEIGHBOUR | (from ? 0 : WITH_SOURCE));
  return found == BPF_FIB_LKUP_RET_SUCCESS || found == BPF_FIB_LKUP_RET_FRAG_NEEDED;
}

/* Opens a passage for a program's connection. `k` is the inner key, and becomes the outer one. The passage keeps the
 * port `before` if that is free, and otherwise gets one that the machine does not give out. */
INLINE struct passage *dial(struct __sk_buff *skb, const struct config *c, const struct packet *p, struct passage_key *k, __be16 before)
{
  const struct site *s = site();
  if (!s || !s->spare_count)
    return 0;
  struct passage fresh = {.used_ns = ktime_coarse(), .port = k->flow.port};
  if (is_local(p, p->dst)) {
    __builtin_memcpy(k->address, p->dst, 16);
  } else if (p->family == 6) {
    struct route *way = route6(p);
    if (way) {
      __builtin_memcpy(k->address, way->source, 16);
      fresh.ifindex = way->ifindex;
    }
  } else {
    struct bpf_fib_lookup way;
    if (route4(skb, c, p, 0, &way))
      *(__be32 *)k->address = way.ipv4_src;
  }
  if (is_zero(k->address))
    return 0;
#pragma nounroll
  for (int turn = 0; turn < TRIES; turn++) {
    k->flow.port = before ? before : htons(s->spare_first + random32() % s->spare_count);
    before = 0;
    struct passage *other = map_lookup(&dialled, k);
    if (other && other->port != fresh.port && !is_over(k, other))
      continue;
    if (use_by_machine(skb, k) != UNUSED || map_update(&dialled, k, &fresh, other ? BPF_ANY : BPF_NOEXIST))
      continue;
    struct passage_key inner_key = {.flow = k->flow};
    struct passage inner = {.port = k->flow.port};
    inner_key.flow.port = fresh.port;
    __builtin_memcpy(inner.address, k->address, 16);
    map_update(&dialled, &inner_key, &inner, BPF_ANY);
    return map_lookup(&dialled, k);
  }
  return 0;
}

/* Finds or opens the passage of a packet to the world. Returns its device, or -1, and leaves its outer key in `k`. */
INLINE long passage_out(struct __sk_buff *skb, const struct config *c, const struct packet *p, struct passage_key *k)
{
  if (is_answer(p))
    adopt_alias(skb, c, p, k);
  __builtin_memset(k, 0, sizeof *k);
  sender(p, &k->flow);
  __be16 own_port = k->flow.port, before = 0;
  int opening = is_opening(p);
  struct passage *inner, *outer = 0;
  if (opening) {
    map_delete(&called, k);
  } else if ((inner = map_lookup(&called, k))) {
    __builtin_memcpy(k->address, inner->address, 16);
    if (inner->has_alias) {
      k->flow.peer_port = alias_of(k->flow.peer_port, c->self);
      if (rewrite_port(skb, p, p->kind == ERROR, k->flow.peer_port))
        return -1;
    }
    outer = living(&called, k);
    if (outer && (p->flags & TCP_RST))
      outer->closed = 1;
    /* The answers of TCP keep their address, even if the client has to knock again. */
    if (!outer && k->flow.proto == IPPROTO_TCP)
      return 0;
    if (!outer)
      __builtin_memset(k->address, 0, 16);
  }
  if (!outer && (inner = map_lookup(&dialled, k))) {
    if (!inner->port)
      return UNTRANSLATED;
    before = k->flow.port = inner->port;
    __builtin_memcpy(k->address, inner->address, 16);
    outer = opening || !is_local(p, k->address) ? 0 : map_lookup(&dialled, k);
    if (outer && outer->port != own_port)
      outer = 0;
  }
  if (!outer) {
    int tcp = k->flow.proto == IPPROTO_TCP;
    if (p->kind == ERROR || (tcp && !opening && !before))
      return -1;
    k->flow.port = own_port;
    __builtin_memset(k->address, 0, 16);
    if (!(outer = dial(skb, c, p, k, before)))
      return -1;
  }
  outer->used_ns = ktime_coarse();
  return outer->ifindex;
}

/* Notes whether the machine's NAT rules take a flow to one of its own addresses elsewhere, as to a container of Docker. Such
 * a flow gets no passage: netfilter would undo its translation only after the answers have passed the devices. It goes up
 * the stack from the inside address, and `machine_out` sees the answers. */
INLINE void divert(const struct packet *p, const struct flow_key *flow, int is_diverted)
{
  struct passage_key k = {.flow = *flow};
  struct passage none = {}, *known = map_lookup(&dialled, &k);
  if (is_diverted && is_own(p, p->dst))
    map_update(&dialled, &k, &none, BPF_ANY);
  else if (known && !known->port)
    map_delete(&dialled, &k);
}

/* Hands a packet of such a flow to the machine, which expects it at the nest's device. */
INLINE int untranslated(struct __sk_buff *skb, const struct config *c, struct packet *p, enum from from)
{
  if (from == NEST)
    return NEXT;
  return rewrite(skb, p, 1, inside(c, p)) ? drop(ODD) : as_from_nest(skb, c, OF_OTHER_NODE);
}

/* Replaces RESOLVER in a question by the address of the machine's name server. */
INLINE long find_resolver(struct __sk_buff *skb, struct packet *p)
{
  __u32 *found = map_lookup(&addresses, p->dst);
  if (!found || p->kind != PORTS || p->dport != htons(DNS))
    return -1;
  __u64 server[2] = {*found, 0};
  return rewrite(skb, p, 0, (const __u8 *)server);
}

/* Sends a packet of a program to the world, from an address of this machine. */
INLINE int through_portal(struct __sk_buff *skb, const struct config *c, struct packet *p, __u16 origin, enum from from)
{
  struct passage_key k;
  long device;
  if (p->kind == OTHER)
    return drop(UNREACHABLE);
  if (p->kind == LATER) {
    struct piece *first = piece_of(p, LEAVING);
    if (!first)
      return drop(FRAGMENT);
    __builtin_memcpy(k.address, first->address, 16);
    if ((device = first->number) == UNTRANSLATED)
      return untranslated(skb, c, p, from);
  } else {
    learn_way_back(c, p, origin);
    int is_question = is_to_resolver(p);
    if (is_question && find_resolver(skb, p))
      return drop(UNREACHABLE);
    if ((device = passage_out(skb, c, p, &k)) < 0)
      return from == NEST && is_first(p) ? refuse(skb, c, p) : drop(UNREACHABLE);
    note_piece(p, LEAVING, k.address, device);
    if (device == UNTRANSLATED)
      return untranslated(skb, c, p, from);
    struct passage *outer = is_question ? map_lookup(&dialled, &k) : 0;
    if (outer)
      *(__be32 *)outer->address = htonl(RESOLVER);
    int error = p->kind == ERROR;
    if (rewrite_port(skb, p, !error, k.flow.port) || (error && rewrite_inner(skb, p, 0, k.address)))
      return drop(ODD);
  }
  if (rewrite(skb, p, 1, k.address))
    return drop(ODD);
  if (is_local(p, p->dst))
    return redirect_neigh(LOOPBACK_IF, 0, 0, 0);
  if (p->family == 6) {
    /* A packet from another address than the route's leaves where the peer's last one came in. */
    struct route *way = route6(p);
    if (way && (!device || same(way->source, k.address)))
      device = way->ifindex;
    return device ? redirect_neigh(device, 0, 0, 0) : drop(UNREACHABLE);
  }
  struct bpf_fib_lookup way;
  if (!route4(skb, c, p, *(__be32 *)k.address, &way))
    return drop(UNREACHABLE);
  struct bpf_redir_neigh next = {.nh_family = way.family};
  __builtin_memcpy(next.ipv6_nh, way.ipv6_dst, 16);
  return redirect_neigh(way.ifindex, &next, sizeof next, 0);
}
