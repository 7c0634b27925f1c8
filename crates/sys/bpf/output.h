/* Asks the machine's output rules whether a program may send.
 *
 * No program at a device can run those chains. So the first packet of a connection waits in a TAP device, the *lobby*. The
 * daemon makes a *trial*: it sends a like packet from a socket of the machine that belongs to the program's user. If that
 * passes all chains, `catch_trial` takes it out. The daemon then writes the program's packet back with the verdict.
 *
 * A machine without any such rule needs no trial, and so no daemon. */
#pragma once

#include "kernel.h"
#include "permits.h"
#include "portal.h"

static __u64 (*const socket_cookie)(struct __sk_buff *) = (void *)BPF_FUNC_get_socket_cookie;
static __u32 (*const socket_user)(struct __sk_buff *) = (void *)BPF_FUNC_get_socket_uid;

/* The loader replaces these, by zeros if the kernel cannot be read. They are in the order of MEMBERS in src/steer/load.rs. */
enum member {
  PACKET_SOCK = 0x7d110000,
  SOCK_SOCKET,
  SOCKET_FILE,
  FILE_INODE,
  INODE_GROUP,
  PACKET_DEVICE,
  DEVICE_NETWORK,
  NETWORK_HOOKS4,
  NETWORK_HOOKS6,
  NETWORK_POLICIES,
  NETWORK_DEFAULT_POLICY,
};

#define NO_GROUP 65534

/* The mark of a packet on its way into the lobby has this flag, and its course. */
#define ASKS 0x64000000

struct course {
  __u16 hop;
  __u8 sender;
  __u8 way;
};

enum verdict { PASSED, REFUSED, DIVERTED };

/* What stands in a frame of the lobby in place of its sender's hardware address. */
struct stub {
  __u32 ticket;
  __u8 verdict;
  __u8 code; /* of the ICMP error "destination unreachable" */
} __attribute__((packed));

/* Whether a packet from the nest needs no question. */
INLINE int may_leave(struct __sk_buff *skb, const struct packet *p, __u32 sender)
{
  if ((sender & (OF_OTHER_NODE | PERMITTED)) || p->kind == ERROR)
    return 1;
  if (p->kind == OTHER)
    return 0;
  if (p->kind == LATER) {
    struct piece *first = piece_of(p, ASKED);
    return first && !first->number && same(first->address, p->dst);
  }
  if (p->proto == IPPROTO_TCP) {
    if (is_opening(p))
      return 0;
  } else if (p->kind == PING || p->proto == IPPROTO_UDP || machine_of(p, p->dst) == NOWHERE) { /* or it answers a ping */
    struct flow_key k;
    source(p, &k);
    __u64 now = ktime_coarse();
    struct permit *permit = map_lookup(&permits, &k);
    if (!is_valid(permit, now) || (permit->socket && permit->socket != socket_cookie(skb)))
      return 0;
    if (permit->last && (__s64)(now - permit->granted_ns) < (__s64)FOLLOWS)
      return 0;
    permit->used_ns = now;
  }
  note_piece(p, ASKED, p->dst, 0);
  return 1;
}

INLINE int to_lobby(struct __sk_buff *skb, __u32 sender, enum way way, __u16 hop)
{
  struct site *s = site();
  if (!s)
    return DROP;
  skb->mark = ASKS | way << 20 | sender << 16 | hop;
  return redirect(s->lobby_if, 0);
}

/* The group of the socket that has sent a packet. No helper tells it. */
INLINE __u32 socket_group(struct __sk_buff *skb)
{
  if (!OFFSET(INODE_GROUP))
    return NO_GROUP;
  __u64 socket = POINTER(POINTER((__u64)skb, PACKET_SOCK), SOCK_SOCKET);
  __u64 inode = POINTER(POINTER(socket, SOCKET_FILE), FILE_INODE);
  return inode ? NUMBER(inode, INODE_GROUP) : NO_GROUP;
}

/* Whether the machine has an output chain or an IPsec policy at this moment. In doubt it has. */
INLINE int has_rules(struct __sk_buff *skb, const struct packet *p)
{
  enum { LOCAL_OUT = 3, POLICY_OUT = 1, POLICY_ACCEPT = 2 }; /* linux/netfilter.h and linux/xfrm.h */
  if (!OFFSET(NETWORK_HOOKS4))
    return 1;
  __u64 network = POINTER(POINTER((__u64)skb, PACKET_DEVICE), DEVICE_NETWORK);
  /* This also shows that the namespace can be read. */
  if (read(network + OFFSET(NETWORK_DEFAULT_POLICY) + POLICY_OUT, 1) != POLICY_ACCEPT)
    return 1;
  __u64 hooks = network + (p->family == 4 ? OFFSET(NETWORK_HOOKS4) : OFFSET(NETWORK_HOOKS6));
  return read(hooks + 8 * LOCAL_OUT, 8) || read(network + OFFSET(NETWORK_POLICIES) + 4 * POLICY_OUT, 4);
}

/* The device by which `through_portal` will send a first packet, or 0. */
INLINE __u32 portal_device(struct __sk_buff *skb, const struct config *c, const struct packet *p)
{
  if (is_own(p, p->dst) || is_to_resolver(p))
    return 0;
  if (p->family == 6) {
    struct route *way = route6(p);
    return way ? way->ifindex : 0;
  }
  struct bpf_fib_lookup way;
  if (!route4(skb, c, p, 0, &way) || !route4(skb, c, p, way.ipv4_src, &way))
    return 0;
  return way.ifindex;
}

/* Writes the question about a first packet. Returns its ticket, or 0. */
INLINE __u32 ask(struct __sk_buff *skb, const struct config *c, const struct packet *p, struct course course)
{
  __u32 ticket = (random32() & ~1u) | 2; /* never 0, and no multicast address */
  struct question q = {.hop = course.hop, .way = course.way, .sender = course.sender};
  source(p, &q.flow);
  q.socket = socket_cookie(skb);
  q.asked_ns = ktime_coarse();
  q.user = socket_user(skb);
  q.group = socket_group(skb);
  q.payload = p->proto == IPPROTO_UDP ? p->l4 + 8 : 0;
  if (q.hop == c->self && q.way == BY_PORTAL)
    q.device = portal_device(skb, c, p);
  struct bpf_sock *listener = q.hop == c->self && q.way == TO_MACHINE ? loopback_listener(skb, p) : 0;
  if (listener) {
    sk_release(listener);
    q.way = TO_LOOPBACK;
  }
  struct entry *placed = map_lookup(&flows, &q.flow);
  q.epoch = placed && placed->action == FORWARD ? placed->epoch : 0;
  if (map_update(&questions, &ticket, &q, BPF_NOEXIST))
    return 0;
  note_piece(p, ASKED, p->dst, ticket);
  if (p->proto == IPPROTO_TCP)
    return ticket;
  struct permit *known = map_lookup(&permits, &q.flow), wanted = {.socket = q.socket, .last = ticket};
  if (is_valid(known, q.asked_ns) && known->socket == q.socket)
    known->last = ticket;
  else
    map_update(&permits, &q.flow, &wanted, BPF_ANY);
  return ticket;
}

/* Egress of the lobby. The packet still belongs to its socket here. */
SEC("classifier")
int lobby_out(struct __sk_buff *skb)
{
  struct packet p;
  struct stub stub = {};
  struct config *c = configuration();
  if (!c || (skb->mark & 0xff000000) != ASKS)
    return DROP;
  parse(skb, &p);
  if (!p.family || !same(p.src, inside(c, &p)))
    return DROP;
  if (p.kind == OTHER)
    return drop(UNREACHABLE);
  struct course course = {.hop = skb->mark, .sender = skb->mark >> 16 & 15, .way = skb->mark >> 20 & 15};
  int is_free = (course.hop == c->self || course.way == TO_MACHINE) && !has_rules(skb, &p);
  if (is_free && is_opening(&p) && !p.first)
    return as_from_nest(skb, c, course.sender | PERMITTED);
  if (p.kind == LATER) {
    struct piece *first = piece_of(&p, ASKED);
    if (!first || !same(first->address, p.dst))
      return drop(FRAGMENT);
    stub.ticket = first->number;
  } else {
    stub.ticket = ask(skb, c, &p, course);
  }
  if (!stub.ticket || skb_store(skb, ETH_ALEN, &stub, sizeof stub, 0))
    return drop(ODD);
  return is_free ? redirect(skb->ifindex, BPF_F_INGRESS) : NEXT;
}

/* Whether a socket has begun to move while its packet waited. An older entry may be that of an ended connection. */
INLINE int has_left(const struct config *c, const struct question *q)
{
  struct entry *placed = map_lookup(&flows, &q->flow);
  return placed && (placed->action == HOLD || (placed->hop != c->self && (__u32)placed->epoch != q->epoch));
}

/* Ingress of the lobby: packets with their verdicts. */
SEC("classifier")
int lobby_in(struct __sk_buff *skb)
{
  struct packet p;
  struct stub stub;
  struct config *c = configuration();
  if (!c || skb_load(skb, ETH_ALEN, &stub, sizeof stub))
    return DROP;
  parse(skb, &p);
  __u32 ticket = stub.ticket;
  struct question *q = map_lookup(&questions, &ticket);
  if (!p.family || !q)
    return drop(ODD);
  skb_change_type(skb, 0); /* PACKET_HOST */
  if (stub.verdict == REFUSED)
    return is_first(&p) ? refuse_with(skb, c, &p, stub.code) : DROP;
  /* The nodes would learn from a SYN that its socket is here. That socket sends another one. */
  if (is_opening(&p) && has_left(c, q))
    return DROP;
  if (has_portals() && q->way == BY_PORTAL && p.kind == PORTS)
    divert(&p, &q->flow, stub.verdict == DIVERTED);
  struct permit *permit = map_lookup(&permits, &q->flow);
  if (permit && permit->socket == q->socket) {
    permit->used_ns = ktime_coarse();
    if (!permit->granted_ns)
      permit->granted_ns = permit->used_ns;
    if (permit->last == ticket)
      permit->last = 0;
  }
  return as_from_nest(skb, c, q->sender | PERMITTED);
}

/* Sees the packets of the daemon's own sockets, behind all chains and behind IPsec. Those of trials go no further. */
SEC("cgroup_skb/egress")
int catch_trial(struct __sk_buff *skb)
{
  struct packet p;
  __u64 socket = socket_cookie(skb);
  struct trial *trial = map_lookup(&trials, &socket);
  if (!trial)
    return 1;
  parse_at(skb, &p, 0);
  __builtin_memcpy(trial->src, p.src, 16);
  __builtin_memcpy(trial->dst, p.dst, 16);
  trial->dport = p.dport;
  trial->proto = p.proto;
  trial->device = skb->ifindex;
  return 0;
}
