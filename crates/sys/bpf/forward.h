/* Brings a packet to the hop that has its endpoint. */
#pragma once

#include "aliases.h"
#include "lookup.h"
#include "passages.h"
#include "permits.h"
#include "rewrite.h"

/* Hands a packet to `private_in`. */
INLINE int to_private(struct __sk_buff *skb, enum from from)
{
  skb->cb[0] = from;
  tail_call(skb, &stages, PRIVATE_IN);
  return drop(UNREACHABLE);
}

INLINE int enter_nest(struct __sk_buff *skb, const struct config *c, enum from from)
{
  if (from == MACHINE)
    return NEXT; /* the packet is leaving by the nest's device already */
  if (skb->pkt_type != 0)
    skb_change_type(skb, 0); /* PACKET_HOST: accept it, whatever its hardware address was */
  return redirect_peer(c->nest_if, 0);
}

INLINE int into_nest(struct __sk_buff *skb, const struct config *c, struct packet *p, enum from from)
{
  if (from != NEST)
    permit_answers(c, p);
  if (has_portals() && from != NEST) {
    __u16 portal = portal_named(p, p->dst);
    if (from != MACHINE)
      note_portal(c, p, portal);
    if (portal != NOWHERE && rewrite(skb, p, 0, inside(c, p)))
      return drop(ODD);
  }
  return p->family == 4 && has_networks() ? to_private(skb, from) : enter_nest(skb, c, from);
}

INLINE int to_park(const struct config *c)
{
  __u32 key = HELD;
  __u64 *count = map_lookup(&counters, &key);
  if (count)
    (*count)++;
  return redirect(c->park_if, 0);
}

INLINE int send_to(struct __sk_buff *skb, const struct config *c, __u16 number)
{
  __u32 key = number;
  struct hop *hop = map_lookup(&hops, &key);
  if (!hop || !hop->ifindex)
    return drop(UNREACHABLE);
  if (hop->tunnel4) {
    struct bpf_tunnel_key tunnel = {.tunnel_id = 7117, .remote_ipv4 = hop->tunnel4, .tunnel_ttl = 64};
    tunnel.local_ipv4 = hop->own4;
    if (set_tunnel_key(skb, &tunnel, sizeof tunnel, BPF_F_ZERO_CSUM_TX))
      return drop(ODD);
  }
  void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
  if (data + 12 <= end)
    __builtin_memcpy(data, hop->to_mac, 12); /* to_mac and from_mac, which lie side by side */
  else if (skb_store(skb, 0, hop->to_mac, 12, 0))
    return drop(ODD);
  return redirect(hop->ifindex, 0);
}

/* Sends a packet to a hop, or to the device where held packets wait. */
INLINE int dispatch(struct __sk_buff *skb, const struct config *c, struct packet *p, __u16 hop, __u8 action, enum from from)
{
  if (action == HOLD && from != PARK)
    return to_park(c);
  if (hop == c->self)
    return into_nest(skb, c, p, from);
  /* A packet that runs in a circle must end. */
  if (from == LINK && !decrement_ttl(skb, p))
    return drop(LOOPED);
  return send_to(skb, c, hop);
}

/* Sends a packet to the hop that has its endpoint on the inside address, and learns from it. */
INLINE int steer(struct __sk_buff *skb, const struct config *c, struct packet *p, const struct flow_key *k, struct found *f, __u16 origin, enum from from)
{
  int opening = is_opening(p);
  if (f->action == HOLD && from == PARK)
    f->action = FORWARD;
  account(skb, p, f);
  if (opening)
    learn_ends(skb, c, p, k, f, origin);
  else
    settle_offer(skb, c, p, k, f);
  if (p->first) {
    struct fragment_key name;
    fragment_name(p, 1, &name);
    struct fragment first = {.hop = f->hop, .action = f->action};
    map_update(&fragments, &name, &first, BPF_ANY);
  }
  return dispatch(skb, c, p, f->hop, f->action, from);
}

/* Sends a later fragment after the first one. */
INLINE int follow_first(struct __sk_buff *skb, const struct config *c, struct packet *p, enum from from)
{
  struct fragment_key name;
  fragment_name(p, 1, &name);
  struct fragment *first = map_lookup(&fragments, &name);
  if (!first)
    return drop(FRAGMENT);
  return dispatch(skb, c, p, first->hop, first->action, from);
}

/* Handles a packet to the inside address. */
INLINE int to_inside(struct __sk_buff *skb, const struct config *c, struct packet *p, __u16 origin, enum from from)
{
  if (p->kind == LATER)
    return follow_first(skb, c, p, from);
  if (p->kind == PING || p->kind == OTHER)
    return into_nest(skb, c, p, from);
  if (has_portals() && (from == LINK || from == PARK) && is_opening(p))
    give_alias(skb, c, p);
  struct flow_key k;
  struct found f;
  destination(p, &k);
  find_receiver(c, p, &k, &f);
  return steer(skb, c, p, &k, &f, origin, from);
}

INLINE int is_unicast(const struct packet *p)
{
  if (p->family == 4)
    return p->dst[0] && p->dst[0] < 224 && p->dst[0] != 127;
  return p->dst[0] != 0xff && !(p->dst[0] == 0xfe && (p->dst[1] & 0xc0) == 0x80);
}

/* Makes the entry by which the answers of the world find the sender: for the first packet of a connection, or any
 * datagram. */
INLINE void learn_way_back(const struct config *c, const struct packet *p, __u16 origin)
{
  int tcp = p->kind == PORTS && p->proto == IPPROTO_TCP;
  if ((p->kind != PORTS && p->kind != PING) || (tcp && !(p->flags & (TCP_SYN | TCP_FIN | TCP_RST))))
    return;
  struct flow_key k;
  struct found f;
  int opening = is_opening(p);
  source(p, &k);
  find(c, &k, opening, &f);
  int other = f.via < PORT || (f.via == LEARNED && f.hop != origin);
  if (opening ? f.via != FLOW : !tcp && other)
    learn(&k, origin, 0);
  else if (opening)
    propose(&f, origin);
  else if (tcp && f.entry && f.via >= FLOW)
    f.entry->seen |= p->flags & TCP_RST ? RESET : p->flags & TCP_FIN ? FIN_OUT : 0;
}
