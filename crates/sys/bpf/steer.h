/* The tables of the steering programs. crates/sys/src/steer/ has the same layout: change both together, and raise
 * LAYOUT in crates/sys/src/steer.rs. Tables outlive daemons, so a new version adds tables and keeps these.
 *
 * An address has 16 bytes: IPv6, or IPv4 in the first four and then zeros. Ports in keys are in network order. */
#pragma once

#include "bpf.h"

#define NOWHERE 0xffff /* no hop */
#define MUTED 0x64756e6d /* the mark of a connection's old copy, as in src/socket/tcp.rs */

/* What the programs must know about their node: the only element of its table. */
struct config {
  __u8 inside4[16];
  __u8 inside6[16];
  __u8 outside4[16]; /* zeros: there is none */
  __u8 outside6[16];
  __u8 underlay[16];   /* this node's own address on the link */
  __u64 machine;       /* the cookie of this machine's network namespace */
  __u32 nest_if;       /* the host's end of the nest's device */
  __u32 inner_if;      /* the nest's end, in its namespace */
  __u32 park_if;       /* where held packets wait */
  __u32 outside_if;    /* 0: this node is no gateway */
  __u32 tunnel_if;     /* 0: there is no tunnel */
  __u16 self;          /* this node's hop */
  __u16 gateway;       /* the gateway's hop, or NOWHERE */
  __u16 slice_first;   /* ports are sliced from this one on */
  __u16 slice_width;   /* 0: ports are not sliced */
  __u16 slices;
  __u16 flows;         /* 0: the table `flows` is empty and need not be read */
};

/* The way to a node. Its hop is the index in the table. */
struct hop {
  __u8 to_mac[6];   /* the node's hardware address on the link */
  __u8 from_mac[6]; /* our hardware address */
  __u32 ifindex;    /* our device; 0: there is no way */
  __u32 tunnel4;    /* the tunnel's other end (host order); 0: the node is on the link */
  __u32 own4;       /* our end, by which the node knows us */
};

enum action { FORWARD = 0, HOLD = 1 };

/* The closing segments of a connection that were seen. */
enum { FIN_IN = 1, FIN_OUT = 2, RESET = 4 };
/* A daemon adds this to them for the old copy of a connection that has a mark of its own. */
enum { IS_MUTED = 8 };

/* An offer has this flag, the low bits of an acknowledgement, and a hop. */
#define OFFERED 0x80000000u
#define OFFERED_HOP 1023u

struct entry {
  __u16 hop;
  __u8 action;
  __u8 seen;
  union {
    __u32 proposed; /* flows: the hop of the last SYN from this endpoint, plus 1; 0: there is none */
    __u32 own_syn;  /* learned: the sequence number of the SYN to this endpoint, if this node has sent it */
    __u32 offer;    /* both, if the peer is no program: see `note_answer` */
  };
  __u64 epoch; /* which news is newer; learned: when it was made */
  __u64 packets;
  __u64 bytes;
  __u64 used_ns; /* time of the last packet, CLOCK_MONOTONIC (coarse); 0: none came */
};

struct port_key {
  __u8 proto;
  __u8 family; /* 4 or 6 */
  __be16 port;
};

struct flow_key {
  __u8 proto;
  __u8 family;
  __be16 port; /* on the inside address */
  __be16 peer_port;
  __u16 pad;
  __u8 peer[16];
};

struct fragment_key {
  __u8 src[16];
  __u32 id;
  __u8 proto;
  __u8 family;
  __u8 inwards;
  __u8 pad;
};

struct fragment {
  __u16 hop;
  __u8 action;
  __u8 pad;
};

/* Reasons for dropping a packet. HELD packets are not dropped but wait. */
enum counter { SPOOFED, CLOSED, UNREACHABLE, FRAGMENT, LOOPED, ODD, HELD, STRANGER, COUNTERS };

struct {
  UINT(type, BPF_MAP_TYPE_ARRAY);
  UINT(max_entries, 1);
  TYPE(key, __u32);
  TYPE(value, struct config);
} config_of SEC(".maps");

struct {
  UINT(type, BPF_MAP_TYPE_ARRAY);
  UINT(max_entries, 1024);
  TYPE(key, __u32);
  TYPE(value, struct hop);
} hops SEC(".maps");

/* The hop of a sender, by its hardware address on the link or by its tunnel address. */
struct mac_key {
  __u8 mac[6];
  __u16 pad;
};
struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 2048);
  TYPE(key, struct mac_key);
  TYPE(value, __u32);
} stations SEC(".maps");

/* Connections that a daemon has assigned to a hop. */
struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 262144);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct flow_key);
  TYPE(value, struct entry);
} flows SEC(".maps");

/* Connections whose first packet was seen here. When the table is full, the kernel drops those that were not used
 * for longest. */
struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 131072);
  TYPE(key, struct flow_key);
  TYPE(value, struct entry);
} learned SEC(".maps");

struct {
  UINT(type, BPF_MAP_TYPE_HASH);
  UINT(max_entries, 65536);
  UINT(map_flags, BPF_F_NO_PREALLOC);
  TYPE(key, struct port_key);
  TYPE(value, struct entry);
} ports SEC(".maps");

struct {
  UINT(type, BPF_MAP_TYPE_LRU_HASH);
  UINT(max_entries, 4096);
  TYPE(key, struct fragment_key);
  TYPE(value, struct fragment);
} fragments SEC(".maps");

struct {
  UINT(type, BPF_MAP_TYPE_PERCPU_ARRAY);
  UINT(max_entries, COUNTERS);
  TYPE(key, __u32);
  TYPE(value, __u64);
} counters SEC(".maps");

/* What the programs must know about the machine's network: the only element of its table. */
struct site {
  __u32 link_if;     /* the device on the link between the nodes */
  __u16 daemon_port; /* host order, as the next two */
  __u16 spare_first; /* ports that the machine does not give out by itself */
  __u16 spare_count;
  __u16 pad;
  __u32 lobby_if; /* where first packets wait for the output rules */
};

struct {
  UINT(type, BPF_MAP_TYPE_ARRAY);
  UINT(max_entries, 1);
  TYPE(key, __u32);
  TYPE(value, struct site);
} site_of SEC(".maps");

/* The number in the last probe that came from each hop. */
struct {
  UINT(type, BPF_MAP_TYPE_ARRAY);
  UINT(max_entries, 1024);
  TYPE(key, __u32);
  TYPE(value, __u64);
} probes SEC(".maps");
