/* The gateway exchanges the outside address for the inside one, and back. Ports stay. */
#pragma once

#include "firewall.h"
#include "forward.h"
#include "steps.h"

/* Handles a packet from the inside to the world. */
INLINE int to_outside(struct __sk_buff *skb, const struct config *c, struct packet *p, __u16 origin)
{
  const __u8 *own = outside(c, p);
  if (!c->outside_if || is_zero(own) || !is_unicast(p))
    return drop(UNREACHABLE);
  learn_way_back(c, p, origin);
  if (p->kind == PORTS && p->proto == IPPROTO_UDP) {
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
  if (p->kind != PORTS)
    return 0;
  return (is_opening(p) || p->proto == IPPROTO_UDP) && map_lookup(&ports, &port);
}

/* Steers a packet to the outside address. */
INLINE int from_outside(struct __sk_buff *skb, const struct config *c, struct packet *p)
{
  const __u8 *in = inside(c, p);
  if (p->kind == LATER)
    return rewrite(skb, p, 0, in) ? drop(ODD) : go_on(skb, TO_INSIDE, NOWHERE, OUTSIDE);
  struct passage_key k;
  struct found f;
  int opening = is_opening(p);
  if ((p->kind == ERROR && !is_outside(c, p, p->inner_src)) || is_withheld(c, p))
    return drop(CLOSED);
  outer_key(p, &k);
  if (is_client(p)) {
    struct passage *outer = living(&called, &k);
    if (!outer)
      return drop(CLOSED);
    outer->used_ns = ktime_coarse();
  }
  find_receiver(c, p, &k.flow, &f);
  /* From outside, only endpoints with an entry can be reached. A connection from inside may be older than the
   * tables: the slice of its port tells its node. */
  int old = f.via == SLICE && p->kind == PORTS && p->proto == IPPROTO_TCP && !opening;
  if ((f.via < PORT && !old) || (opening && !is_client(p)))
    return drop(CLOSED);
  if (p->kind == ERROR && rewrite_inner(skb, p, 1, in))
    return drop(ODD);
  if (rewrite(skb, p, 0, in))
    return drop(ODD);
  return go_on(skb, TO_INSIDE, NOWHERE, OUTSIDE);
}

/* Whether a packet to the outside address is the machine's own. */
INLINE int is_for_machine(struct __sk_buff *skb, const struct packet *p, const struct passage_key *k)
{
  if (p->kind == OTHER)
    return 1;
  if (p->kind == LATER) {
    struct piece *first = piece_of(p, ARRIVING);
    return !first || first->number;
  }
  enum use use = use_by_machine(skb, k);
  /* The machine answers for a port that nobody has, or redirects it. */
  if (use == TAKEN || (is_opening(p) && (use == LISTENED || !is_client(p))))
    return 1;
  int is_ping = p->proto == IPPROTO_ICMP || p->proto == ICMP6;
  return (use == LISTENED || is_ping) && !map_lookup(&learned, &k->flow) && !map_lookup(&flows, &k->flow);
}

/* Turns the first fragment of a datagram into a whole, shorter one. The firewall then decides at once, before the copy of
 * that fragment is handled. The machine could not use such a datagram, so this is only for an address that it does not use. */
INLINE long make_whole(struct __sk_buff *skb, const struct packet *p, int bare)
{
  __u32 l4 = p->l4 + (bare ? ETH_HLEN : 0);
  __be16 length_and_sum[2] = {htons(skb->len - l4), 0}, whole = 0, flags;
  long failed = skb_store(skb, l4 + 4, length_and_sum, 4, BPF_F_RECOMPUTE_CSUM);
  if (p->family == 6)
    return failed || l4 != ETH_HLEN + 48 || skb_store(skb, ETH_HLEN + 42, &whole, 2, BPF_F_RECOMPUTE_CSUM);
  if (failed || skb_load(skb, ETH_HLEN + 6, &flags, 2))
    return 1;
  return l3_csum_replace(skb, ETH_HLEN + 10, flags, whole, 2) || skb_store(skb, ETH_HLEN + 6, &whole, 2, 0);
}

/* Handles a packet that arrives for the outside address. Without portals, that belongs to the programs alone. */
INLINE int at_outside_address(struct __sk_buff *skb, const struct config *c, struct packet *p, int bare)
{
  if (is_outside(c, p, p->src) || portal_named(p, p->src) != NOWHERE)
    return drop(SPOOFED);
  if (p->kind == PING || (p->kind == OTHER && p->proto == ICMP6 && p->icmp >= 133 && p->icmp <= 137))
    return NEXT; /* pings and neighbour discovery are for the kernel, which has the address */
  if (!has_portals()) {
    if (p->kind == OTHER || is_withheld(c, p))
      return drop(CLOSED);
    if (!bare && p->kind != LATER && !p->first && !is_client(p))
      return from_outside(skb, c, p);
  }
  struct passage_key k;
  outer_key(p, &k);
  int is_machines = (has_portals() || p->kind == LATER) && (is_withheld(c, p) || is_for_machine(skb, p, &k));
  int must_knock = !is_machines && is_client(p) && (is_opening(p) || !living(&called, &k));
  /* The firewall sees only whole packets, so it needs the later fragments, too. */
  int is_cut = !has_portals() && p->first && p->proto == IPPROTO_UDP;
  note_piece(p, ARRIVING, p->dst, is_machines || (must_knock && !is_cut));
  if (must_knock) {
    knock(skb, c, &k, bare);
    return is_cut && make_whole(skb, p, bare) ? drop(ODD) : NEXT;
  }
  if (!is_machines)
    return to_second_look(skb, c, bare);
  if (is_client(p))
    map_delete(&knocks, &k);
  return NEXT;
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
