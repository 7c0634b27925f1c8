/* Finds the hop of an endpoint in the tables of steer.h, and learns from packets. */
#pragma once

#include "networks.h"
#include "packet.h"
#include "steer.h"

/* Verdicts of tcx. NEXT: the packet goes on to the other programs of this device, then to the network stack. */
enum { NEXT = -1, DROP = 2 };

/* Where a packet comes from. */
enum from { NEST, LINK, OUTSIDE, PARK, MACHINE };

/* How the hop of an endpoint was found. */
enum via { NOTHING, SLICE, PORT, FLOW, LEARNED };

struct found {
  struct entry *entry;
  __u16 hop;
  __u8 action;
  __u8 via;
};

INLINE int drop(enum counter why)
{
  __u32 key = why;
  __u64 *count = map_lookup(&counters, &key);
  if (count)
    (*count)++;
  return DROP;
}

INLINE struct config *configuration(void)
{
  __u32 zero = 0;
  return map_lookup(&config_of, &zero);
}

INLINE struct site *site(void)
{
  __u32 zero = 0;
  return map_lookup(&site_of, &zero);
}

/* The key of a tunnel's sender in `stations`. No hardware address begins with ff:ff. */
INLINE struct mac_key tunnel_station(__u32 address)
{
  struct mac_key sender = {.mac = {0xff, 0xff}};
  __builtin_memcpy(sender.mac + 2, &address, 4);
  return sender;
}

/* Whether another node listens on this address. */
INLINE int is_peer(const struct packet *p, const __u8 *address)
{
  struct mac_key peer = tunnel_station(ntohl(*(const __be32 *)address));
  return p->family == 4 && map_lookup(&stations, &peer);
}

INLINE const __u8 *inside(const struct config *c, const struct packet *p)
{
  return p->family == 4 ? c->inside4 : c->inside6;
}

INLINE const __u8 *outside(const struct config *c, const struct packet *p)
{
  return p->family == 4 ? c->outside4 : c->outside6;
}

INLINE int is_outside(const struct config *c, const struct packet *p, const __u8 *address)
{
  const __u8 *o = outside(c, p);
  return same(o, address) && !is_zero(o);
}

/* Whether the programs of the cluster have this address. */
INLINE int is_of_programs(const struct config *c, const struct packet *p, const __u8 *address)
{
  return same(address, inside(c, p)) || is_outside(c, p, address);
}

INLINE int is_answer(const struct packet *p)
{
  return (p->flags & (TCP_SYN | TCP_ACK)) == (TCP_SYN | TCP_ACK);
}

/* The offsets of the numbers in TCP's header. */
enum number { SEQUENCE = 4, ACKNOWLEDGED = 8 };

INLINE __u32 tcp_number(struct __sk_buff *skb, const struct packet *p, enum number which)
{
  __be32 number = 0;
  skb_load(skb, p->l4 + which, &number, 4);
  return ntohl(number);
}

/* The key of the endpoint that the packet is for. */
INLINE void destination(const struct packet *p, struct flow_key *k)
{
  __builtin_memset(k, 0, sizeof *k);
  k->proto = p->proto;
  k->family = p->family;
  if (p->kind == ERROR) {
    k->port = p->sport;
    k->peer_port = p->dport;
    __builtin_memcpy(k->peer, p->inner_dst, 16);
  } else {
    k->port = p->dport;
    k->peer_port = p->sport;
    __builtin_memcpy(k->peer, p->src, 16);
  }
}

/* The key of the endpoint that the packet comes from. */
INLINE void source(const struct packet *p, struct flow_key *k)
{
  __builtin_memset(k, 0, sizeof *k);
  k->proto = p->proto;
  k->family = p->family;
  k->port = p->sport;
  k->peer_port = p->dport;
  __builtin_memcpy(k->peer, p->dst, 16);
}

INLINE __u16 slice_of(const struct config *c, __be16 port)
{
  __u32 n = ntohs(port);
  if (!c->slice_width || n < c->slice_first)
    return NOWHERE;
  __u32 slice = (n - (__u32)c->slice_first) / (__u32)c->slice_width;
  return slice < c->slices ? slice : NOWHERE;
}

INLINE void take(struct found *f, struct entry *e, enum via via)
{
  f->entry = e;
  f->hop = e->hop;
  f->action = e->action;
  f->via = via;
}

/* Finds the hop that has an endpoint. A segment that opens a connection ignores what was learned from an earlier
 * one. A datagram is looked up by its port first: only datagrams whose port has no entry are learned. */
INLINE void find(const struct config *c, const struct flow_key *k, int opening, struct found *f)
{
  struct entry *e;
  int connections = k->proto == IPPROTO_TCP;
  f->entry = 0;
  f->action = FORWARD;
  if (connections && !opening && (e = map_lookup(&learned, k)))
    return take(f, e, LEARNED);
  if (c->flows && (e = map_lookup(&flows, k)))
    return take(f, e, FLOW);
  struct port_key port = {k->proto, k->family, k->port};
  if ((e = map_lookup(&ports, &port)))
    return take(f, e, PORT);
  if (!connections && (e = map_lookup(&learned, k)))
    return take(f, e, LEARNED);
  f->hop = slice_of(c, k->port);
  f->via = SLICE;
  if (f->hop == NOWHERE || k->proto == IPPROTO_ICMP || k->proto == ICMP6) {
    f->hop = c->self;
    f->via = NOTHING;
  }
}

/* The entry that the segments of a connection follow. */
INLINE struct entry *entry_of(const struct flow_key *k)
{
  struct entry *e = map_lookup(&learned, k);
  return e ? e : map_lookup(&flows, k);
}

INLINE void learn(const struct flow_key *k, __u16 hop, __u32 own_syn)
{
  struct entry e = {.hop = hop, .action = FORWARD, .own_syn = own_syn};
  e.epoch = e.used_ns = ktime_coarse();
  map_update(&learned, k, &e, BPF_ANY);
}

INLINE void account(struct __sk_buff *skb, const struct packet *p, struct found *f)
{
  struct entry *e = f->entry;
  if (!e)
    return;
  __u32 segments = skb->gso_segs;
  __sync_fetch_and_add(&e->packets, segments ? segments : 1);
  __sync_fetch_and_add(&e->bytes, skb->len);
  e->used_ns = ktime_coarse();
  if (p->kind == PORTS && (p->flags & (TCP_FIN | TCP_RST)))
    e->seen |= p->flags & TCP_RST ? RESET : FIN_IN;
}

/* Finds the hop that a packet is for. The entry in `flows` may be that of an earlier connection with the same ports.
 * So a SYN goes to the listener, and its answer to where the SYN came from. */
INLINE void find_receiver(const struct config *c, const struct packet *p, const struct flow_key *k, struct found *f)
{
  struct entry *e;
  if (is_answer(p) && c->flows && (e = map_lookup(&flows, k)) && e->proposed && e->proposed < OFFERED) {
    learn(k, e->proposed - 1, 0);
    e->proposed = 0;
  }
  find(c, k, is_opening(p), f);
  if (f->via == FLOW && f->action == FORWARD && is_opening(p) && (e = map_lookup(&ports, k))) /* k begins as a port_key */
    take(f, e, PORT);
}

/* Notes the hop of a SYN's sender, if that has an entry in `flows`. The entry's connection may live, so the hop counts
 * only when the SYN is accepted. */
INLINE void propose(const struct found *f, __u16 origin)
{
  if (f->entry && f->action == FORWARD)
    f->entry->proposed = origin + 1;
}

/* Notes where the sender of a connection's first packet is, unless the tables lead there anyway. */
INLINE void learn_source(const struct config *c, const struct packet *p, __u16 origin)
{
  struct flow_key k;
  struct found f;
  source(p, &k);
  find(c, &k, 1, &f);
  if (f.via == FLOW)
    propose(&f, origin);
  else if (f.hop != origin)
    learn(&k, origin, 0);
  else
    map_delete(&learned, &k);
}

/* Learns from a SYN-ACK to a client where its socket is. Anybody can send a SYN with the ports of an open connection. So
 * an entry that leads elsewhere only gets an *offer*. */
INLINE void note_answer(struct __sk_buff *skb, const struct packet *p, __u16 origin)
{
  struct flow_key k;
  source(p, &k);
  struct entry *e = entry_of(&k);
  if (!e)
    learn(&k, origin, 0);
  else if (e->hop != origin && e->action == FORWARD)
    e->offer = OFFERED | (tcp_number(skb, p, SEQUENCE) + 1) << 10 | origin;
}

/* The client's next segment takes an offer if it acknowledges that SYN-ACK. Otherwise the old connection lives. */
INLINE void settle_offer(struct __sk_buff *skb, const struct config *c, const struct packet *p, const struct flow_key *k, struct found *f)
{
  __u32 offer = f->entry ? f->entry->offer : 0;
  if (offer < OFFERED || !(p->flags & TCP_ACK) || is_of_programs(c, p, p->src))
    return;
  if ((offer & ~OFFERED_HOP) == (OFFERED | tcp_number(skb, p, ACKNOWLEDGED) << 10)) {
    /* The entry keeps the offer, for a segment that another CPU has looked up already. */
    f->hop = offer & OFFERED_HOP;
    learn(k, f->hop, 0);
  } else {
    f->entry->offer = 0;
  }
}

/* Learns both ends from a SYN. One of this node comes back if its listener has just moved here, and the hop that has
 * returned it is not its sender. */
INLINE void learn_ends(struct __sk_buff *skb, const struct config *c, const struct packet *p, const struct flow_key *k, const struct found *f, __u16 origin)
{
  if (!is_of_programs(c, p, p->src)) {
    struct entry *before = entry_of(k);
    int is_believed = !before || before->hop == f->hop || number_of(c, p, p->src);
    if (f->action == FORWARD && f->via != FLOW && is_believed)
      learn(k, f->hop, 0);
    return;
  }
  __u32 own_syn = tcp_number(skb, p, SEQUENCE);
  if (origin != c->self) {
    struct entry *before = map_lookup(&learned, k);
    if (before && before->own_syn == own_syn)
      origin = NOWHERE;
    else
      own_syn = 0;
  }
  if (f->action == FORWARD && f->via != FLOW)
    learn(k, f->hop, own_syn);
  if (origin != NOWHERE)
    learn_source(c, p, origin);
}

INLINE void fragment_name(const struct packet *p, int inwards, struct fragment_key *k)
{
  __builtin_memset(k, 0, sizeof *k);
  __builtin_memcpy(k->src, p->src, 16);
  k->id = p->fragment_id;
  k->proto = p->proto;
  k->family = p->family;
  k->inwards = inwards;
}
