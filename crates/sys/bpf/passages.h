/* The tables of connections at the nodes' own addresses. crates/sys/src/steer/portals.rs has the same layout.
 *
 * The *portal* of a connection with the world is the node whose address the world sees. It stays the same when the
 * socket moves. The portal keeps a *passage*, by which it translates addresses and ports. The node that has the socket
 * keeps only which node the portal is. Between the two, a packet has the portal's name in place of the inside address,
 * so that it tells its portal however it was held and forwarded. */
#pragma once

#include "lookup.h"
#include "machine.h"
#include "rewrite.h"

#define SECOND 1000000000ull
/* How long a passage lasts without a packet, if it is closed or carries datagrams. */
#define LINGERS (120 * SECOND)
/* The same for a question to a name server. Each takes a port, and its sender does not wait longer. */
#define QUESTION_LINGERS (10 * SECOND)
#define DNS 53
/* The address that leads to the name server of a program's present machine. src/steer/entries.rs has the same. */
#define RESOLVER 0xa9fe4335 /* 169.254.67.53 */

/* Whether programs use the nodes' addresses. The loader writes 0 or 1 in place of this number, so the kernel leaves out
 * what is not needed. */
INLINE int has_portals(void)
{
  __u64 has;
  asm volatile("%0 = 0x0b5e55ed0b5e55ed ll" : "=r"(has));
  return has != 0;
}

/* A passage has two entries. The outer one has the node's address and port as its key, the inner one zeros and the
 * port on the inside address. */
struct passage_key {
  struct flow_key flow;
  __u8 address[16];
} __attribute__((aligned(8)));

struct passage {
  __u8 address[16]; /* inner: the node's address; outer: RESOLVER if the program knows the peer by that */
  __u64 used_ns;    /* outer */
  union {
    __u32 ifindex; /* outer: the device to the peer */
    __u32 syn;     /* inner: the sequence number of the client's SYN */
  };
  __be16 port;    /* the port in the key of the other entry; 0 if the machine's NAT translates instead */
  __u8 closed;    /* outer: the peer has sent FIN or RST, or a server RST */
  __u8 has_alias; /* the inner key has an alias of the peer's port (aliases.h) */
};

#define PASSAGES(name, most)                                                                                           \
  struct {                                                                                                             \
    UINT(type, BPF_MAP_TYPE_LRU_HASH);                                                                                 \
    UINT(max_entries, most);                                                                                           \
    TYPE(key, struct passage_key);                                                                                     \
    TYPE(value, struct passage);                                                                                       \
  } name SEC(".maps")

/* Connections of clients, which the machine's firewall has let in. Anybody outside can fill this table. */
PASSAGES(called, 65536);
/* Connections that programs have opened. */
PASSAGES(dialled, 65536);
/* First packets of clients that are on their way through the firewall. */
PASSAGES(knocks, 4096);

struct portal {
  __u16 hop;
  __u16 proposed; /* the portal of the last SYN, which the socket may not accept */
};

/* The portals of the connections in this nest. A connection without an entry goes by the gateway. */
struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 65536);
  TYPE(key, struct flow_key);
  TYPE(value, struct portal);
} portals SEC(".maps");

/* What the first fragment of a packet has found, for the later ones. */
enum { TO_PORTAL, ARRIVING, LEAVING, ASKED };
struct piece {
  __u8 address[16]; /* the node's address */
  __u32 number;     /* TO_PORTAL: the portal; ARRIVING: whether it goes up to the machine; LEAVING: the device; ASKED: its ticket */
  __u32 pad;
} __attribute__((aligned(8)));
struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 4096);
  TYPE(key, struct fragment_key);
  TYPE(value, struct piece);
} pieces SEC(".maps");

/* The addresses of the machine at which clients reach programs, each with its family. RESOLVER is here too, with the
 * address to which it leads. */
struct address {
  __u8 bytes[16];
};
struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 4096);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct address);
  TYPE(value, __u32);
} addresses SEC(".maps");

/* The machine's IPv6 routes, as the daemon has read them. The kernel tells its own only for a device that forwards, and
 * making one forward removes the routes that routers have advertised. */
struct prefix {
  __u32 length;
  __u8 address[16];
};
struct route {
  __u8 source[16];
  __u32 ifindex;
  __u32 pad;
} __attribute__((aligned(8)));
struct {
  UINT(type, BPF_MAP_TYPE_LPM_TRIE);
  UINT(max_entries, 2048);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct prefix);
  TYPE(value, struct route);
} routes SEC(".maps");

INLINE struct route *route6(const struct packet *p)
{
  struct prefix to = {.length = 128};
  __builtin_memcpy(to.address, p->dst, 16);
  return map_lookup(&routes, &to);
}

INLINE int is_own(const struct packet *p, const __u8 *address)
{
  __u32 *family = map_lookup(&addresses, address);
  return family && *family == p->family;
}

/* Whether the loopback device leads to an address. Only RESOLVER lets a program reach 127.0.0.0/8. */
INLINE int is_local(const struct packet *p, const __u8 *address)
{
  return (p->family == 4 && address[0] == 127) || is_own(p, address);
}

INLINE int is_to_resolver(const struct packet *p)
{
  return p->family == 4 && *(const __be32 *)p->dst == htonl(RESOLVER);
}

INLINE struct piece *piece_of(const struct packet *p, int step)
{
  struct fragment_key name;
  fragment_name(p, step, &name);
  return map_lookup(&pieces, &name);
}

INLINE void note_piece(const struct packet *p, int step, const __u8 *address, __u32 number)
{
  if (!p->first)
    return;
  struct fragment_key name;
  struct piece piece = {.number = number};
  __builtin_memcpy(piece.address, address, 16);
  fragment_name(p, step, &name);
  map_update(&pieces, &name, &piece, BPF_ANY);
}

/* A portal's name is the address of its machine for the nests, or fd64:756e:6c69:6e01::HOP. */
#define PORTALS6 0x016e696c6e7564fdull

INLINE __u16 portal_named(const struct packet *p, const __u8 *address)
{
  if (p->family == 4)
    return machine_of(p, address);
  return *(const __u64 *)address == PORTALS6 ? ntohs(*(const __be16 *)(address + 14)) & 1023 : NOWHERE;
}

INLINE long name_portal(struct __sk_buff *skb, struct packet *p, int source, __u16 portal)
{
  __u64 name[2] = {htonl(MACHINES + portal), 0};
  if (p->family == 6) {
    name[0] = PORTALS6;
    name[1] = (__u64)htons(portal) << 48;
  }
  return rewrite(skb, p, source, (const __u8 *)name);
}

/* Whether a packet is for a socket in a nest. What a nest sends to such an address is for a machine. */
INLINE int is_for_nest(const struct config *c, const struct packet *p)
{
  if (same(p->dst, inside(c, p)))
    return 1;
  return has_portals() && portal_named(p, p->dst) != NOWHERE && !same(p->src, inside(c, p));
}

/* The key of the endpoint that a packet to the world comes from. An ICMP error is about a packet to that endpoint. */
INLINE void sender(const struct packet *p, struct flow_key *k)
{
  source(p, k);
  if (p->kind == ERROR) {
    k->port = p->dport;
    k->peer_port = p->sport;
    __builtin_memcpy(k->peer, p->inner_src, 16);
  }
}

/* Notes by which portal a packet has come to this nest; NOWHERE is the gateway. A SYN may have the addresses and ports
 * of a connection that lives, so its portal counts only when the socket answers it. */
INLINE void note_portal(const struct config *c, const struct packet *p, __u16 hop)
{
  if (p->kind != PORTS || same(p->src, inside(c, p)))
    return;
  struct flow_key k;
  destination(p, &k);
  struct portal *known = map_lookup(&portals, &k), first = {hop, hop};
  if (!known) {
    if (is_opening(p) && !is_zero(outside(c, p)))
      first.hop = NOWHERE;
    if (hop != NOWHERE)
      map_update(&portals, &k, &first, BPF_NOEXIST);
  } else if (is_opening(p)) {
    known->proposed = hop;
  } else if (known->hop != hop) {
    known->hop = hop;
  }
}

/* The portal of a packet from this nest to the world; NOWHERE is the gateway. A new connection goes by the gateway if
 * there is one, because that survives the loss of a node. But machines of the cluster are reached from this one. */
INLINE __u16 portal_for(const struct config *c, const struct packet *p)
{
  if (p->kind == LATER) {
    struct piece *first = piece_of(p, TO_PORTAL);
    return first ? first->number : NOWHERE;
  }
  struct flow_key k;
  sender(p, &k);
  struct portal *known = map_lookup(&portals, &k);
  __u16 hop;
  if (known && !is_opening(p)) {
    if ((p->flags & TCP_SYN) || ((p->flags & TCP_RST) && known->hop == NOWHERE))
      known->hop = known->proposed;
    hop = known->hop;
  } else {
    int has_gateway = c->gateway != NOWHERE && !is_zero(outside(c, p));
    hop = has_gateway && !is_to_resolver(p) && !is_own(p, p->dst) && !is_peer(p, p->dst) ? NOWHERE : c->self;
    struct portal first = {hop, hop};
    if (known || hop != NOWHERE)
      map_update(&portals, &k, &first, BPF_ANY);
  }
  note_piece(p, TO_PORTAL, p->dst, hop);
  return hop;
}
