/* The tables of private networks. crates/sys/src/steer/networks.rs has the same layout.
 *
 * A private network is the network namespace of one container. Its *number* is the last byte of its address. The rest
 * is the inside address with the lowest bit of the third byte flipped. */
#pragma once

#include "packet.h"
#include "steer.h"

/* The number of no container. A published port sees it in place of the inside address, so that its answers can be told
 * from those to direct calls. It is assigned while any other is. */
#define STAND_IN 1

struct network {
  __u32 is_assigned;
  __u32 device;   /* the machine's end of its device; 0: it is not on this node */
  __u64 daemons[2]; /* how a daemon finds its namespace */
  __u64 stride;     /* every so manyth slice of the upper half has further masks for this node; 0: none */
  __u8 reach[32];   /* a bit for each number that it may talk to; that of 0: it may call others than containers */
};

struct {
  UINT(type, BPF_MAP_TYPE_ARRAY);
  UINT(max_entries, 256);
  TYPE(key, __u32);
  TYPE(value, struct network);
} networks SEC(".maps");

/* A published port has two entries. The outer one has the number 0 and the port of the inside address in its key. */
struct publication_key {
  __u8 proto;
  __u8 number;
  __be16 port;
};

struct publication {
  __be32 address; /* the only one at which clients come in; 0: any */
  __be16 port;    /* the port in the key of the other entry */
  __u16 number;
};

struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 8192);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct publication_key);
  TYPE(value, struct publication);
} published SEC(".maps");

/* A *mask* is the port of the inside address by which a container talks to one peer. It has two entries. The inner one
 * has the network's number in the padding of its key, and the container's port. */
struct mask {
  __u64 used_ns; /* outer */
  __be16 port;   /* the port in the key of the other entry */
  __u8 number;
  __u8 seen; /* outer: the closing segments, and ANSWERED */
  __u32 pad;
};

enum { ANSWERED = 8 };

struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 32768);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct flow_key);
  TYPE(value, struct mask);
} masks SEC(".maps");

/* An *orphan* is a connection that its program had closed before a move. No descriptor leads to it, so it ends in the
 * old namespace. The key is like that of an inner mask. */
struct orphan {
  __u64 used_ns;
  __u32 device; /* 0: it is on another node */
  __u32 hop;
};

struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 16384);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct flow_key);
  TYPE(value, struct orphan);
} orphans SEC(".maps");

/* The programs of private.h. */
enum stage { PRIVATE_IN, PRIVATE_OUT };

struct {
  UINT(type, BPF_MAP_TYPE_PROG_ARRAY);
  UINT(max_entries, 2);
  TYPE(key, __u32);
  TYPE(value, __u32);
} stages SEC(".maps");

INLINE int is_assigned(__u32 number)
{
  struct network *network = map_lookup(&networks, &number);
  return network && network->is_assigned;
}

INLINE int may_reach(const struct network *network, __u8 number)
{
  __u64 byte = number / 8;
  /* The compiler would drop the bound, which the verifier needs. */
  asm volatile("" : "+r"(byte));
  return network->reach[byte & 31] >> (number % 8) & 1;
}

INLINE int has_networks(void)
{
  return is_assigned(STAND_IN);
}

INLINE __be32 private_address(const struct config *c, __u8 number)
{
  return htonl(((ntohl(*(const __be32 *)c->inside4) ^ 0x100) & ~0xffu) | number);
}

/* The number of the private network that has an address, or 0. */
INLINE __u8 number_of(const struct config *c, const struct packet *p, const __u8 *address)
{
  __u8 number = address[3];
  return p->family == 4 && *(const __be32 *)address == private_address(c, number) && is_assigned(number) ? number : 0;
}

/* The entry that tells where a private network is. SYNs have one of their own, because a move holds them first. */
INLINE struct entry *place_of(const struct config *c, __u8 number, int opening)
{
  struct flow_key k = {.proto = opening ? IPPROTO_TCP : IPPROTO_UDP, .family = 4};
  *(__be32 *)k.peer = private_address(c, number);
  return map_lookup(&flows, &k);
}

/* What a running container has published at a port of the inside address. */
INLINE struct publication *publication_at(const struct config *c, const struct packet *p, __be16 port)
{
  struct publication_key k = {p->proto, 0, port};
  struct publication *found = p->family == 4 && has_networks() ? map_lookup(&published, &k) : 0;
  return found && place_of(c, found->number, 0) ? found : 0;
}

/* Whether a client calls a port that is published only at another address. */
INLINE int is_withheld(const struct config *c, const struct packet *p)
{
  struct publication *found = p->kind == PORTS ? publication_at(c, p, p->dport) : 0;
  return found && found->address && found->address != *(const __be32 *)p->dst;
}
