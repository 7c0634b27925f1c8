/* Reads the headers of a packet. */
#pragma once

#include "bpf.h"
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>

#define ICMP6 58

/* Where the ports are that lead to the packet's socket. */
enum kind {
  PORTS, /* in the packet itself; the answer to a ping has its identifier */
  ERROR, /* in the packet that an ICMP error is about */
  LATER, /* in the first fragment; this is a later one */
  PING,  /* nowhere: this is an echo request */
  OTHER,
};

enum { TCP_FIN = 1, TCP_SYN = 2, TCP_RST = 4, TCP_ACK = 16 };

struct packet {
  __u8 src[16];
  __u8 dst[16];
  __u8 inner_src[16]; /* ERROR */
  __u8 inner_dst[16];
  __u32 fragment_id;
  __u16 l4;    /* offset of the transport header */
  __u16 inner; /* ERROR: offset of the inner packet */
  __u16 inner_l4; /* ERROR: offset of its transport header */
  __be16 sport; /* ERROR: the inner packet's */
  __be16 dport;
  __u8 family; /* 4, 6; 0: neither */
  __u8 proto;  /* ERROR: the inner packet's */
  __u8 kind;
  __u8 flags; /* TCP's */
  __u8 first; /* this is the first of several fragments */
  __u8 ttl;
  __u8 icmp; /* ICMP's type */
} __attribute__((aligned(8)));

INLINE int same(const __u8 *a, const __u8 *b)
{
  const __u64 *x = (const __u64 *)a, *y = (const __u64 *)b;
  return x[0] == y[0] && x[1] == y[1];
}

INLINE int is_zero(const __u8 *a)
{
  const __u64 *x = (const __u64 *)a;
  return !(x[0] | x[1]);
}

INLINE int is_opening(const struct packet *p)
{
  return p->kind == PORTS && p->proto == IPPROTO_TCP && (p->flags & (TCP_SYN | TCP_ACK | TCP_RST)) == TCP_SYN;
}

/* Reads the ports at offset `at`, and TCP's flags. For a ping, its identifier stands for the port of the one who
 * asked. */
INLINE int parse_ports(struct __sk_buff *skb, struct packet *p, __u32 at, int inner)
{
  if (p->proto == IPPROTO_TCP || p->proto == IPPROTO_UDP) {
    __be16 both[2];
    if (skb_load(skb, at, both, 4))
      return -1;
    p->sport = both[0];
    p->dport = both[1];
    if (!inner && p->proto == IPPROTO_TCP && skb_load(skb, at + 13, &p->flags, 1))
      return -1;
    return 0;
  }
  if (p->proto != IPPROTO_ICMP && p->proto != ICMP6)
    return -1;
  __u8 head[8];
  if (skb_load(skb, at, head, 8))
    return -1;
  p->icmp = head[0];
  int request = p->proto == ICMP6 ? head[0] == 128 : head[0] == 8;
  int answer = p->proto == ICMP6 ? head[0] == 129 : head[0] == 0;
  if (!request && !answer)
    return -1;
  __be16 number = *(__be16 *)(head + 4);
  p->sport = request ? number : 0;
  p->dport = request ? 0 : number;
  if (!inner && request)
    p->kind = PING;
  return 0;
}

INLINE int is_error(__u8 family, __u8 type)
{
  return family == 4 ? type == 3 || type == 11 || type == 12 : type >= 1 && type <= 4;
}

/* Reads the packet inside an ICMP error: it tells which socket must learn of the error. */
INLINE int parse_error(struct __sk_buff *skb, struct packet *p)
{
  __u32 at = p->l4 + 8, l4;
  p->inner = at;
  if (p->family == 4) {
    struct iphdr ip;
    if (skb_load(skb, at, &ip, sizeof ip) || ip.version != 4 || (ip.frag_off & htons(0x1fff)))
      return -1;
    *(__be32 *)p->inner_src = ip.saddr;
    *(__be32 *)p->inner_dst = ip.daddr;
    p->proto = ip.protocol;
    l4 = at + ip.ihl * 4;
  } else {
    struct ipv6hdr ip;
    if (skb_load(skb, at, &ip, sizeof ip) || ip.version != 6)
      return -1;
    __builtin_memcpy(p->inner_src, &ip.saddr, 16);
    __builtin_memcpy(p->inner_dst, &ip.daddr, 16);
    p->proto = ip.nexthdr;
    l4 = at + sizeof ip;
  }
  p->inner_l4 = l4;
  return parse_ports(skb, p, l4, 1);
}

INLINE void parse_transport(struct __sk_buff *skb, struct packet *p)
{
  p->kind = PORTS;
  if (!parse_ports(skb, p, p->l4, 0))
    return;
  p->kind = OTHER;
  int icmp = p->family == 4 ? p->proto == IPPROTO_ICMP : p->proto == ICMP6;
  if (!icmp || !is_error(p->family, p->icmp))
    return;
  if (!parse_error(skb, p))
    p->kind = ERROR;
}

/* The fast path for nearly all packets, without a helper call: IPv4 without options, not fragmented, TCP or UDP.
 * Returns 0 for other packets. */
INLINE int parse_plain(struct __sk_buff *skb, struct packet *p, __u32 base)
{
  void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
  struct iphdr *ip = data + base;
  __u8 *l4 = (void *)(ip + 1);
  if (skb->protocol != htons(ETH_P_IP) || (void *)(l4 + 8) > end)
    return 0;
  if (*(__u8 *)ip != 0x45 || (ip->frag_off & htons(0x3fff)))
    return 0;
  if (ip->protocol == IPPROTO_TCP) {
    if ((void *)(l4 + 20) > end)
      return 0;
    p->flags = l4[13];
  } else if (ip->protocol != IPPROTO_UDP) {
    return 0;
  }
  p->family = 4;
  p->kind = PORTS;
  p->proto = ip->protocol;
  p->ttl = ip->ttl;
  p->l4 = base + sizeof *ip;
  *(__be32 *)p->src = ip->saddr;
  *(__be32 *)p->dst = ip->daddr;
  p->sport = *(__be16 *)l4;
  p->dport = *(__be16 *)(l4 + 2);
  return 1;
}

/* Reads any other packet, with helper calls. */
INLINE void parse_unusual(struct __sk_buff *skb, struct packet *p, __u32 base)
{
  p->kind = OTHER;
  if (skb->protocol == htons(ETH_P_IP)) {
    struct iphdr ip;
    if (skb_load(skb, base, &ip, sizeof ip) || ip.version != 4 || ip.ihl < 5)
      return;
    p->family = 4;
    p->ttl = ip.ttl;
    p->proto = ip.protocol;
    *(__be32 *)p->src = ip.saddr;
    *(__be32 *)p->dst = ip.daddr;
    p->l4 = base + ip.ihl * 4;
    __u16 fragment = ntohs(ip.frag_off);
    p->fragment_id = ip.id;
    if (fragment & 0x1fff) {
      p->kind = LATER;
      return;
    }
    p->first = !!(fragment & 0x2000);
  } else if (skb->protocol == htons(ETH_P_IPV6)) {
    struct ipv6hdr ip;
    if (skb_load(skb, base, &ip, sizeof ip) || ip.version != 6)
      return;
    p->family = 6;
    p->ttl = ip.hop_limit;
    p->proto = ip.nexthdr;
    __builtin_memcpy(p->src, &ip.saddr, 16);
    __builtin_memcpy(p->dst, &ip.daddr, 16);
    __u32 at = base + sizeof ip;
#pragma unroll
    for (int i = 0; i < 3; i++) {
      __u8 head[8];
      if (p->proto == 44) { /* fragment */
        if (skb_load(skb, at, head, 8))
          return;
        p->proto = head[0];
        p->fragment_id = *(__u32 *)(head + 4);
        __u16 fragment = ntohs(*(__be16 *)(head + 2));
        at += 8;
        if (fragment & 0xfff8) {
          p->kind = LATER;
          p->l4 = at;
          return;
        }
        p->first = fragment & 1;
      } else if (p->proto == 0 || p->proto == 43 || p->proto == 60) {
        if (skb_load(skb, at, head, 8))
          return;
        p->proto = head[0];
        at += 8 + head[1] * 8;
      }
    }
    p->l4 = at;
  } else {
    return;
  }
  parse_transport(skb, p);
}

/* Leaves the packet's fields as they are, and hides their values from the kernel's verifier. The verifier walks the rest of
 * a program once for each combination of values that it knows, and that walk takes most of the time of a daemon's start. */
INLINE void hide_from_verifier(struct __sk_buff *skb, struct packet *p)
{
  volatile __u32 *length = &skb->len;
  __u64 unknown_zero = (__u64)*length - *length;
  volatile __u64 *words = (__u64 *)p;
  COMPILER_BARRIER(p);
#pragma unroll
  for (int i = 0; i < sizeof *p / sizeof *words; i++)
    words[i] ^= unknown_zero;
  COMPILER_BARRIER(p);
}

/* Reads everything that steering needs. The family stays 0 if this is no IP packet, or one that is cut short. The
 * IP header is at the offset `base`. */
INLINE void parse_at(struct __sk_buff *skb, struct packet *p, __u32 base)
{
  __builtin_memset(p, 0, sizeof *p);
  if (!parse_plain(skb, p, base))
    parse_unusual(skb, p, base);
  hide_from_verifier(skb, p);
}

/* The same for an Ethernet frame. */
INLINE void parse(struct __sk_buff *skb, struct packet *p)
{
  parse_at(skb, p, ETH_HLEN);
}
