/* The programs at the edge of a private network (networks.h).
 *
 * Programs of the cluster reach its address as it is. Towards all others it has the inside address, with a published
 * port or a mask. So gateways, portals and moves treat those connections like any of a nest. */
#pragma once

#include "forward.h"
#include "refusal.h"

/* The hardware address of both ends of a private network's device, as in src/steer/networks.rs. */
#define PRIVATE_MAC {0x02, 0x64, 0x75, 0x6e, 0x6c, 0x70}
/* How many ports are tried for a new mask, how many of those are of the node's own slice, and how many must be unused. */
#define MASK_TRIES 64
#define OWN_TRIES 12
#define FRESH_TRIES 4

/* The values of `inwards` for the first fragments that were translated. */
enum { UNMASKED = 2, MASKED = 3 };

INLINE long rewrite4(struct __sk_buff *skb, struct packet *p, int source, __be32 address)
{
  __u64 to[2] = {address, 0};
  /* The packet within an ICMP error has gone the other way. */
  long failed = p->kind == ERROR && rewrite_inner(skb, p, !source, (const __u8 *)to);
  return failed || rewrite(skb, p, source, (const __u8 *)to);
}

INLINE void note_first(const struct packet *p, int step, __u8 number, int has_stand_in)
{
  if (!p->first)
    return;
  struct fragment_key name;
  struct fragment first = {.hop = number, .action = has_stand_in};
  fragment_name(p, step, &name);
  map_update(&fragments, &name, &first, BPF_ANY);
}

INLINE struct fragment *first_of(const struct packet *p, int step)
{
  struct fragment_key name;
  fragment_name(p, step, &name);
  return map_lookup(&fragments, &name);
}

INLINE void use_mask(struct mask *outer, const struct packet *p, __u8 seen, __u8 fin)
{
  outer->used_ns = ktime_coarse();
  outer->seen |= seen | (p->flags & TCP_RST ? RESET : p->flags & TCP_FIN ? fin : 0);
}

/* Translates a packet to the inside address that is for a private network. Returns its number, 0 for a packet of the
 * nest, and -1 after a failure. */
INLINE int unmask(struct __sk_buff *skb, const struct config *c, struct packet *p)
{
  __u8 number = 0;
  int has_stand_in = 0;
  if (p->kind == LATER) {
    struct fragment *first = first_of(p, UNMASKED);
    if (first) {
      number = first->hop;
      has_stand_in = first->action;
    }
  } else if (p->kind == PORTS || p->kind == ERROR) {
    struct flow_key k;
    destination(p, &k);
    struct mask *outer = is_opening(p) ? 0 : map_lookup(&masks, &k);
    struct publication *publication = outer ? 0 : publication_at(c, p, k.port);
    __be16 port = 0;
    if (outer) {
      use_mask(outer, p, ANSWERED, FIN_IN);
      number = outer->number;
      port = outer->port;
    } else if (publication) {
      number = publication->number;
      port = publication->port;
      has_stand_in = same(k.peer, c->inside4);
    }
    note_first(p, UNMASKED, number, has_stand_in);
    if (number && rewrite_port(skb, p, p->kind == ERROR, port))
      return -1;
    if (number && p->kind == PORTS)
      p->dport = port;
  }
  if (!number)
    return 0;
  if (has_stand_in && rewrite4(skb, p, 1, private_address(c, STAND_IN)))
    return -1;
  return rewrite4(skb, p, 0, private_address(c, number)) ? -1 : number;
}

INLINE int into_network(struct __sk_buff *skb, __u32 device, enum from from)
{
  __u8 mac[ETH_ALEN] = PRIVATE_MAC;
  if (!device)
    return drop(UNREACHABLE);
  /* The kernel allows the short way only to packets that a device has received. */
  if (from == MACHINE)
    return skb_store(skb, 0, mac, sizeof mac, 0) ? drop(ODD) : redirect(device, 0);
  skb_change_type(skb, 0); /* PACKET_HOST */
  return redirect_peer(device, 0);
}

/* The entry of an orphan. A SYN with its ports begins another connection, and removes it. */
INLINE struct orphan *orphan_of(const struct packet *p, struct flow_key *k, __u8 number)
{
  k->pad = number;
  struct orphan *orphan = p->kind == PORTS && p->proto == IPPROTO_TCP ? map_lookup(&orphans, k) : 0;
  if (orphan && is_opening(p)) {
    map_delete(&orphans, k);
    return 0;
  }
  if (orphan)
    orphan->used_ns = ktime_coarse();
  return orphan;
}

/* Gets the packets to private addresses, and those that are about to enter the nest. See `to_private`. */
SEC("classifier")
int private_in(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  enum from from = skb->cb[0];
  if (!c)
    return DROP;
  parse(skb, &p);
  int number = number_of(c, &p, p.dst);
  if (!number && !(number = unmask(skb, c, &p)))
    return enter_nest(skb, c, from);
  if (number < 0)
    return drop(ODD);
  struct flow_key k;
  destination(&p, &k);
  struct orphan *orphan = orphan_of(&p, &k, number);
  if (orphan && orphan->device)
    return into_network(skb, orphan->device, from);
  __u16 hop;
  if (orphan) {
    hop = orphan->hop;
  } else {
    struct found f = {.entry = place_of(c, number, is_opening(&p))};
    if (!f.entry)
      return from == NEST && is_first(&p) ? refuse(skb, c, &p) : drop(UNREACHABLE);
    if (f.entry->action == HOLD && from != PARK)
      return to_park(c);
    hop = f.entry->hop;
  }
  if (hop == c->self) {
    struct network *network = map_lookup(&networks, &number);
    return into_network(skb, network ? network->device : 0, from);
  }
  return from == LINK && !decrement_ttl(skb, &p) ? drop(LOOPED) : send_to(skb, c, hop);
}

/* Whether a new mask may take the port of this one, if no port is unused. */
INLINE int may_yield(const struct flow_key *k, const struct mask *outer)
{
  __s64 idle = ktime_coarse() - outer->used_ns;
  if (!(outer->seen & ANSWERED))
    return idle > (__s64)(2 * SECOND);
  if (k->proto == IPPROTO_TCP)
    return (outer->seen & RESET) || (outer->seen & (FIN_IN | FIN_OUT)) == (FIN_IN | FIN_OUT);
  return idle > (__s64)(k->peer_port == htons(DNS) ? SECOND / 10 : 30 * SECOND);
}

/* Makes the mask for an inner key. It has a port of the last third of this node's slice, which the nest leaves alone.
 * If those are taken, it has one of a slice that no node has. Whoever steers the first packet then learns the way back. */
INLINE __be16 make_mask(const struct config *c, const struct flow_key *inner, __u32 stride)
{
  __u32 count = c->slice_width / 3, first = c->slice_first + (c->self + 1) * c->slice_width - count;
  struct flow_key k = *inner;
  struct mask made = {.used_ns = ktime_coarse(), .port = inner->port, .number = inner->pad};
  k.pad = 0;
  if (!count)
    return 0;
  __u32 start = random32(), half = c->slices / 2, spare = stride ? half / stride : 0;
#pragma nounroll
  for (__u32 turn = 0; turn < MASK_TRIES; turn++) {
    __u32 port = first + (start + turn) % count;
    if (turn >= OWN_TRIES && spare) {
      __u32 slice = half + random32() % spare * stride + c->self;
      port = c->slice_first + slice * c->slice_width + random32() % c->slice_width;
    }
    k.port = htons(port);
    struct mask *other = map_lookup(&masks, &k);
    if (other && (turn < FRESH_TRIES || !may_yield(&k, other)))
      continue;
    /* The port's connection has moved away, or a program listens there. k begins as a port_key. */
    if (map_lookup(&flows, &k) || map_lookup(&ports, &k) || map_update(&masks, &k, &made, other ? BPF_ANY : BPF_NOEXIST))
      continue;
    made.port = k.port;
    return map_update(&masks, inner, &made, BPF_ANY) ? 0 : k.port;
  }
  return 0;
}

/* The port of the mask that a packet from a container has, or 0. Another mask may have taken that port. */
INLINE __be16 present_mask(const struct config *c, const struct packet *p, struct flow_key *inner)
{
  struct mask *found = map_lookup(&masks, inner);
  if (!found)
    return 0;
  struct flow_key k = *inner;
  k.pad = 0;
  k.port = found->port;
  struct mask *outer = map_lookup(&masks, &k);
  int is_own = outer && outer->number == inner->pad && outer->port == inner->port;
  /* A new connection keeps the mask only if it repeats its SYN. */
  if (is_own && (p->flags & TCP_SYN) && (is_answer(p) || outer->seen || slice_of(c, k.port) != c->self)) {
    map_delete(&masks, inner);
    return 0;
  }
  if (is_own)
    use_mask(outer, p, 0, FIN_OUT);
  return is_own ? k.port : 0;
}

/* Gets all packets that leave a private network. */
SEC("classifier")
int private_out(struct __sk_buff *skb)
{
  struct packet p;
  struct flow_key k;
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  __u32 number = number_of(c, &p, p.src);
  struct network *network = map_lookup(&networks, &number);
  if (!number || !network)
    return drop(SPOOFED);
  sender(&p, &k);
  k.pad = number;
  /* The namespace is that of an undecided move, or one that a move has left. */
  int is_old = network->device != skb->ifindex;
  if (is_old || is_opening(&p)) {
    struct orphan *orphan = is_old && is_opening(&p) ? 0 : orphan_of(&p, &k, number);
    if (is_old && (!orphan || orphan->device != skb->ifindex))
      return DROP;
  }
  __u8 peer = number_of(c, &p, p.dst);
  if (peer > STAND_IN ? !may_reach(network, peer) : !may_reach(network, 0) && is_first(&p))
    return is_first(&p) ? refuse(skb, c, &p) : drop(UNREACHABLE);
  if (peer > STAND_IN)
    return to_private(skb, NEST);
  if (p.kind == OTHER)
    return drop(UNREACHABLE);
  int is_direct = same(p.dst, c->inside4);
  if (p.kind == LATER) {
    struct fragment *first = is_direct ? first_of(&p, MASKED) : 0;
    is_direct &= !first || !first->hop;
  } else {
    __be16 port = peer ? 0 : present_mask(c, &p, &k);
    if (!port && !is_direct && !is_opening(&p)) {
      struct publication_key own = {p.proto, number, k.port};
      struct publication *publication = map_lookup(&published, &own);
      port = publication ? publication->port : 0;
    }
    if (!port && !peer && is_first(&p) && (!is_direct || publication_at(c, &p, p.dport))) {
      is_direct = 0;
      if (!(port = make_mask(c, &k, network->stride)))
        return refuse(skb, c, &p);
    }
    is_direct &= !port;
    note_first(&p, MASKED, is_direct ? 0 : number, 0);
    if (!is_direct && (!port || rewrite_port(skb, &p, p.kind != ERROR, port)))
      return drop(UNREACHABLE);
  }
  if (is_direct)
    return to_inside(skb, c, &p, c->self, NEST);
  __be32 own = *(const __be32 *)c->inside4;
  if ((peer && rewrite4(skb, &p, 0, own)) || rewrite4(skb, &p, 1, own))
    return drop(ODD);
  return as_from_nest(skb, c, OF_CONTAINER);
}

/* Ingress of the machine's end of a private network's device. It stays there for the life of the device, so it only
 * leads to the program of the present daemon. */
SEC("classifier")
int private_edge(struct __sk_buff *skb)
{
  tail_call(skb, &stages, PRIVATE_OUT);
  return DROP;
}

/* Egress of the container's end. A packet loses its mark when it leaves the namespace. */
SEC("classifier")
int private_egress(struct __sk_buff *skb)
{
  return skb->mark == MUTED ? DROP : NEXT;
}
