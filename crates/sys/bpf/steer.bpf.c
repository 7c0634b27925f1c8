/* The programs at the edge of a node. They steer packets into its nest, out of it, and to the node that has the
 * socket.
 *
 * Each kind of device has its own program. All share the tables of steer.h, which the daemon writes. They work on
 * while no daemon runs. */
#include "firewall.h"
#include "forward.h"
#include "gateway.h"
#include "machine.h"
#include "output.h"
#include "portal.h"
#include "private.h"
#include "steps.h"

INLINE int is_muted(const struct packet *p)
{
  struct flow_key k;
  source(p, &k);
  struct entry *e = map_lookup(&flows, &k);
  return e && (e->seen & IS_MUTED);
}

/* Egress of the nest's device. A packet to a socket of the same nest turns back here. */
SEC("classifier")
int nest_egress(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  if (!c || skb->mark == MUTED)
    return DROP;
  parse(skb, &p);
  if (!p.family)
    return NEXT;
  if (skb->mark && is_muted(&p))
    return DROP;
  if (machine_of(&p, p.dst) != NOWHERE && is_opening(&p))
    learn_source(c, &p, c->self);
  if (!same(p.dst, inside(c, &p)) || p.first || p.kind == LATER)
    return NEXT;
  if (p.kind == PORTS || p.kind == ERROR) {
    struct flow_key k;
    struct found f;
    destination(&p, &k);
    find_receiver(c, &p, &k, &f);
    if (f.hop != c->self || f.action == HOLD || publication_at(c, &p, k.port))
      return NEXT;
    account(skb, &p, &f);
    if (is_opening(&p))
      learn_ends(skb, c, &p, &k, &f, c->self);
  }
  return redirect(c->inner_if, BPF_F_INGRESS);
}

/* A program in the nest sends to the outside address: swaps both addresses. Their sum stays the same, and so does
 * each checksum. */
INLINE long swap_addresses(struct __sk_buff *skb, const struct config *c, struct packet *p)
{
  const __u8 *in = inside(c, p), *out = outside(c, p);
  int length = p->family == 4 ? 4 : 16;
  long failed;
  if (p->family == 4) {
    failed = skb_store(skb, SRC4, out, 4, 0) | skb_store(skb, DST4, in, 4, 0);
  } else {
    failed = skb_store(skb, SRC6, out, 16, 0) | skb_store(skb, DST6, in, 16, 0);
  }
  if (p->kind == ERROR && same(p->inner_src, out) && same(p->inner_dst, in)) {
    __u32 at = p->inner + (p->family == 4 ? 12 : 8);
    if (length == 4)
      failed |= skb_store(skb, at, in, 4, 0) | skb_store(skb, at + 4, out, 4, 0);
    else
      failed |= skb_store(skb, at, in, 16, 0) | skb_store(skb, at + 16, out, 16, 0);
    __builtin_memcpy(p->inner_src, in, 16);
    __builtin_memcpy(p->inner_dst, out, 16);
  }
  __builtin_memcpy(p->src, out, 16);
  __builtin_memcpy(p->dst, in, 16);
  return failed;
}

/* Notes where the sender of a SYN to a private address is. A SYN of this node can come back after a move, and the hop that
 * has returned it is not its sender. */
INLINE void learn_caller(struct __sk_buff *skb, const struct config *c, const struct packet *p, __u16 origin)
{
  struct flow_key k;
  if (!is_opening(p) || !same(p->src, c->inside4))
    return;
  source(p, &k);
  __u32 syn = tcp_number(skb, p, SEQUENCE);
  struct entry *before = map_lookup(&learned, &k);
  if (origin == c->self)
    learn(&k, origin, syn);
  else if (!before || before->own_syn != syn)
    learn_source(c, p, origin);
}

/* Ingress of the host's end of that device: all other packets that leave the nest. */
SEC("classifier")
int nest_out(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  if (!p.family)
    return DROP;
  if (!same(p.src, inside(c, &p)))
    return drop(SPOOFED);
  if (skb->pkt_type)
    skb_change_type(skb, 0); /* PACKET_HOST: a container has addressed its packet to another device */
  __u32 sender = skb->mark & (OF_CONTAINER | OF_OTHER_NODE | PERMITTED);
  skb->mark = 0;
  if (is_answer(&p) && !is_of_programs(c, &p, p.dst) && !(sender & OF_OTHER_NODE))
    note_answer(skb, &p, c->self);
  if (number_of(c, &p, p.dst)) {
    learn_caller(skb, c, &p, c->self);
    return to_private(skb, NEST);
  }
  __u16 machine = machine_of(&p, p.dst);
  if (machine != NOWHERE && !may_leave(skb, &p, sender))
    return to_lobby(skb, sender, TO_MACHINE, machine);
  if (machine == c->self) {
    deliver_to_machine(skb, &p, sender);
    return NEXT;
  }
  if (machine != NOWHERE)
    return send_to(skb, c, machine);
  if (is_outside(c, &p, p.dst) && swap_addresses(skb, c, &p))
    return drop(ODD);
  if (same(p.dst, inside(c, &p)))
    return go_on(skb, TO_INSIDE, c->self, NEST);
  if (!is_unicast(&p))
    return drop(UNREACHABLE);
  __u16 portal = has_portals() ? portal_for(c, &p) : NOWHERE;
  /* Without an outside address, no gateway is about to come. */
  if (portal == NOWHERE && is_zero(outside(c, &p)))
    return is_first(&p) ? refuse(skb, c, &p) : drop(UNREACHABLE);
  if (portal == NOWHERE && c->gateway == NOWHERE)
    return drop(UNREACHABLE);
  if (!may_leave(skb, &p, sender))
    return portal == NOWHERE ? to_lobby(skb, sender, BY_GATEWAY, c->gateway) : to_lobby(skb, sender, BY_PORTAL, portal);
  if (portal == c->self)
    return go_on(skb, THROUGH_PORTAL, c->self, NEST);
  if (portal == NOWHERE && c->gateway == c->self)
    return to_outside(skb, c, &p, c->self);
  if (is_opening(&p))
    learn_source(c, &p, c->self);
  if (portal != NOWHERE && name_portal(skb, &p, 1, portal))
    return drop(ODD);
  return send_to(skb, c, portal == NOWHERE ? c->gateway : portal);
}

/* Egress of the host's end: packets from the machine to the nests. */
SEC("classifier")
int machine_out(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  if (!p.family || !same(p.dst, inside(c, &p)))
    return DROP;
  if (machine_of(&p, p.src) != c->self) {
    /* It answers a flow that `divert` has noted, and this node is the portal of that. */
    if (!has_portals() || is_opening(&p) || !is_own(&p, p.src))
      return drop(SPOOFED);
    if (name_portal(skb, &p, 0, c->self))
      return drop(ODD);
  }
  return go_on(skb, TO_INSIDE, NOWHERE, MACHINE);
}

/* Notes the number of a probe, by which a daemon tries the path from its node. src/steer/probe.rs has the form. */
INLINE int is_probe(struct __sk_buff *skb, const struct packet *p, __u16 origin)
{
  __u64 words[2];
  __u32 key = origin;
  if (p->kind != PORTS || p->proto != IPPROTO_UDP || p->sport != htons(7117) || p->dport != htons(7117))
    return 0;
  if (skb_load(skb, p->l4 + 8, words, sizeof words) || words[0] != 0x3f206e696c6e7564) /* "dunlin ?" */
    return 0;
  map_update(&probes, &key, &words[1], BPF_ANY);
  return 1;
}

/* Whether a packet has an address that only nodes use among themselves. */
INLINE int is_of_nests(const struct config *c, const struct packet *p)
{
  return same(p->dst, inside(c, p)) || same(p->src, inside(c, p)) || number_of(c, p, p->dst) || number_of(c, p, p->src);
}

INLINE int names_portal(const struct packet *p)
{
  return has_portals() && (portal_named(p, p->dst) != NOWHERE || portal_named(p, p->src) != NOWHERE);
}

/* Handles a packet from another node. */
INLINE int from_node(struct __sk_buff *skb, const struct config *c, struct packet *p, __u16 origin)
{
  if (origin == NOWHERE)
    return drop(STRANGER);
  if (is_probe(skb, p, origin))
    return DROP;
  if (number_of(c, p, p->dst)) {
    learn_caller(skb, c, p, origin);
    return to_private(skb, LINK);
  }
  if (is_for_nest(c, p))
    return go_on(skb, TO_INSIDE, origin, LINK);
  if (is_answer(p))
    note_answer(skb, p, origin);
  if (has_portals() && !same(p->src, inside(c, p)))
    return portal_named(p, p->src) == c->self ? go_on(skb, THROUGH_PORTAL, origin, LINK) : drop(UNREACHABLE);
  __u16 machine = machine_of(p, p->dst);
  if (machine == c->self) {
    if (is_opening(p))
      learn_source(c, p, origin);
    return as_from_nest(skb, c, OF_OTHER_NODE); /* the machine's stack expects it at the nest's device */
  }
  if (machine != NOWHERE)
    return drop(UNREACHABLE);
  return to_outside(skb, c, p, origin);
}

/* Handles a packet that no other nest has sent. What is not for the programs passes untouched. */
INLINE int from_world(struct __sk_buff *skb, const struct config *c, const struct site *s, struct packet *p, int bare)
{
  if (skb->ifindex == c->outside_if) {
    if (is_of_nests(c, p) || machine_of(p, p->dst) != NOWHERE)
      return drop(SPOOFED);
    if (skb->ifindex != s->link_if && is_for_daemon(c, s, p) && !is_peer(p, p->src))
      return drop(CLOSED);
    if (is_outside(c, p, p->dst))
      return at_outside_address(skb, c, p, bare);
  }
  return has_portals() ? at_node_address(skb, c, p, bare) : NEXT;
}

/* Ingress of a device of the machine. One device may be the link between the nodes, lead to the world, and have the
 * node's addresses. */
SEC("classifier")
int device_in(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  struct site *s = site();
  if (!c || !s)
    return NEXT;
  parse(skb, &p);
  if (!p.family)
    return NEXT;
  if (skb->ifindex == s->link_if && (is_of_nests(c, &p) || names_portal(&p))) {
    struct mac_key sender = {};
    if (skb_load(skb, ETH_ALEN, sender.mac, ETH_ALEN))
      return drop(ODD);
    __u32 *origin = map_lookup(&stations, &sender);
    if (!origin && !is_of_nests(c, &p))
      return NEXT; /* any host may have chosen that link-local address */
    /* A switch floods a frame whose destination it does not know. */
    if (origin && skb->pkt_type == OTHER_HOST)
      return DROP;
    return from_node(skb, c, &p, origin ? *origin : NOWHERE);
  }
  return from_world(skb, c, s, &p, 0);
}

/* The same for a device without Ethernet headers, such as WireGuard's. */
SEC("classifier")
int bare_in(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  struct site *s = site();
  if (!c || !s)
    return NEXT;
  parse_at(skb, &p, 0);
  return p.family ? from_world(skb, c, s, &p, 1) : NEXT;
}

/* Ingress of the device where tunnels end. */
SEC("classifier")
int tunnel_in(struct __sk_buff *skb)
{
  struct packet p;
  struct bpf_tunnel_key tunnel = {};
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  if (!p.family || (!is_of_nests(c, &p) && !names_portal(&p)))
    return DROP;
  if (get_tunnel_key(skb, &tunnel, sizeof tunnel, 0))
    return drop(ODD);
  struct mac_key sender = tunnel_station(tunnel.remote_ipv4);
  __u32 *origin = map_lookup(&stations, &sender);
  return from_node(skb, c, &p, origin ? *origin : NOWHERE);
}

/* Ingress of the device where held packets wait. The daemon sends them on from there. Packets of the world also come by
 * this device, see `to_second_look`. */
SEC("classifier")
int park_in(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  if (!p.family)
    return drop(ODD);
  if (number_of(c, &p, p.dst))
    return to_private(skb, PARK);
  if (is_for_nest(c, &p))
    return go_on(skb, TO_INSIDE, NOWHERE, PARK);
  if (is_outside(c, &p, p.dst))
    return from_outside(skb, c, &p);
  return has_portals() ? from_portal(skb, c, &p) : drop(ODD);
}

/* The step TO_INSIDE. */
SEC("classifier")
int inside_step(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  return to_inside(skb, c, &p, skb->cb[STEP_ORIGIN], skb->cb[STEP_FROM]);
}

/* The step THROUGH_PORTAL. */
SEC("classifier")
int portal_step(struct __sk_buff *skb)
{
  struct packet p;
  struct config *c = configuration();
  if (!c)
    return DROP;
  parse(skb, &p);
  return through_portal(skb, c, &p, skb->cb[STEP_ORIGIN], skb->cb[STEP_FROM]);
}

char LICENCE[] SEC("license") = "GPL";
