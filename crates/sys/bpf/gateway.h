/* The gateway exchanges the outside address for the inside one, and back. Ports stay. */
#pragma once

#include "firewall.h"
#include "forward.h"

/* Handles a packet from the inside to the world. */
INLINE int to_outside(struct __sk_buff *skb, const struct config *c, struct packet *p, __u16 origin)
{
  const __u8 *own = outside(c, p);
  if (!c->outside_if || is_zero(own) || !is_unicast(p))
    return drop(UNREACHABLE);
  learn_way_back(c, p, origin);
  if (has_portals() && p->kind == PORTS && p->proto == IPPROTO_UDP) {
    /* The answer to a datagram need not knock. */
    struct passage_key k;
    struct passage answer = {.used_ns = ktime_coarse(), .port = p->sport};
    source(p, &k.flow);
    __builtin_memcpy(k.address, own, 16);
    struct passage *known = map_lookup(&called, &k);
    if (known)
      known->used_ns = answer.used_ns;
    else
      map_update(&called, &k, &answer, BPF_ANY);
  }
  if (p->kind == ERROR && same(p->inner_dst, inside(c, p)) && rewrite_inner(skb, p, 0, own))
    return drop(ODD);
  if (rewrite(skb, p, 1, own))
    return drop(ODD);
  return redirect_neigh(c->outside_if, 0, 0, 0);
}

/* Whether a packet to the outside address needs the firewall's consent. Later segments of TCP do not: their connection
 * may have begun at another gateway. */
INLINE int is_client(const struct packet *p)
{
  struct port_key port = {p->proto, p->family, p->dport};
  if (!has_portals() || p->kind != PORTS)
    return 0;
  return is_opening(p) || (p->proto == IPPROTO_UDP && map_lookup(&ports, &port));
}

/* Steers a packet to the outside address. */
INLINE int from_outside(struct __sk_buff *skb, const struct config *c, struct packet *p)
{
  const __u8 *in = inside(c, p);
  if (p->kind == LATER)
    return rewrite(skb, p, 0, in) ? drop(ODD) : follow_first(skb, c, p, OUTSIDE);
  struct passage_key k;
  struct found f;
  int opening = is_opening(p);
  if (p->kind == ERROR && !is_outside(c, p, p->inner_src))
    return drop(CLOSED);
  outer_key(p, &k);
  if (is_client(p)) {
    struct passage *outer = living(&called, &k);
    if (!outer)
      return drop(CLOSED);
    outer->used_ns = ktime_coarse();
  }
  find(c, &k.flow, opening, &f);
  /* From outside, only endpoints with an entry can be reached. A connection from inside may be older than the
   * tables: the slice of its port tells its node. */
  int old = f.via == SLICE && p->kind == PORTS && p->proto == IPPROTO_TCP && !opening;
  if (f.via < PORT && !old)
    return drop(CLOSED);
  if (p->kind == ERROR && rewrite_inner(skb, p, 1, in))
    return drop(ODD);
  if (rewrite(skb, p, 0, in))
    return drop(ODD);
  return steer(skb, c, p, &k.flow, &f, NOWHERE, OUTSIDE);
}

/* Handles a packet that arrives for the outside address, which belongs to the programs alone. */
INLINE int at_outside_address(struct __sk_buff *skb, const struct config *c, struct packet *p, int bare)
{
  if (is_outside(c, p, p->src) || portal_named(p, p->src) != NOWHERE)
    return drop(SPOOFED);
  if (p->kind == PING || (p->kind == OTHER && p->proto == ICMP6 && p->icmp >= 133 && p->icmp <= 137))
    return NEXT; /* pings and neighbour discovery are for the kernel, which has the address */
  if (p->kind == OTHER)
    return drop(CLOSED);
  if (!has_portals() && !bare)
    return from_outside(skb, c, p);
  if (is_client(p)) {
    struct passage_key k;
    outer_key(p, &k);
    if (is_opening(p) || !living(&called, &k)) {
      note_piece(p, ARRIVING, p->dst, 1);
      return knock(skb, c, &k, bare);
    }
  }
  if (has_portals() && p->kind == LATER) {
    struct piece *first = piece_of(p, ARRIVING);
    if (first && first->number)
      return NEXT; /* the firewall sees only whole packets */
  }
  return to_second_look(skb, c, bare);
}

/* Whether a packet is for a port of this node's daemon. The world has no business there. */
INLINE int is_for_daemon(const struct config *c, const struct site *s, const struct packet *p)
{
  __u16 port = ntohs(p->dport);
  if (p->kind != PORTS || !same(p->dst, c->underlay))
    return 0;
  if (p->proto == IPPROTO_TCP)
    return port == s->daemon_port;
  return p->proto == IPPROTO_UDP && (port == s->daemon_port || port == s->daemon_port + 1);
}
