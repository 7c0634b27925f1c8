/* Rewrites the addresses and ports of an Ethernet frame. */
#pragma once

#include "packet.h"

/* The offset of the transport's checksum, or 0 if that does not cover the addresses. */
INLINE __u32 checksum_at(const struct packet *p)
{
  if (p->kind == LATER)
    return 0;
  if (p->kind == ERROR)
    return p->family == 6 ? p->l4 + 2 : 0;
  switch (p->proto) {
  case IPPROTO_TCP:
    return p->l4 + 16;
  case IPPROTO_UDP:
    return p->l4 + 6;
  case ICMP6:
    return p->l4 + 2;
  default:
    return 0;
  }
}

/* Corrects an internet checksum after four of its bytes have changed (RFC 1624). */
INLINE __u16 update_checksum(__u16 check, __be32 was, __be32 is)
{
  __u32 sum = (__u16)~check;
  sum += (__u16)~was + (__u16)(~was >> 16);
  sum += (__u16)is + (__u16)(is >> 16);
  sum = (sum & 0xffff) + (sum >> 16);
  sum = (sum & 0xffff) + (sum >> 16);
  return (__u16)~sum;
}

#define SRC4 (ETH_HLEN + 12)
#define DST4 (ETH_HLEN + 16)
#define SRC6 (ETH_HLEN + 8)
#define DST6 (ETH_HLEN + 24)

/* Replaces the source or destination address and corrects all checksums that cover it. */
INLINE long rewrite(struct __sk_buff *skb, struct packet *p, int source, const __u8 *to)
{
  __u8 *from = source ? p->src : p->dst;
  __u32 sum = checksum_at(p);
  /* A UDP checksum of zero means that there is none, and IPv6 drops such a datagram. So zero is sent as 0xffff. */
  __u64 zero = p->kind != ERROR && p->proto == IPPROTO_UDP ? BPF_F_MARK_MANGLED_0 : 0;
  long failed;
  if (p->family == 4) {
    __be32 was = *(__be32 *)from, is = *(const __be32 *)to;
    failed = sum ? l4_csum_replace(skb, sum, was, is, BPF_F_PSEUDO_HDR | zero | 4) : 0;
    /* The sum over the whole packet stays the same: the header's checksum takes away what the address adds. */
    void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
    struct iphdr *ip = data + ETH_HLEN;
    if ((void *)(ip + 1) > end) {
      failed |= l3_csum_replace(skb, ETH_HLEN + 10, was, is, 4);
      failed |= skb_store(skb, source ? SRC4 : DST4, &is, 4, 0);
    } else {
      ip->check = update_checksum(ip->check, was, is);
      if (source)
        ip->saddr = is;
      else
        ip->daddr = is;
    }
  } else {
    /* The sum over the whole packet (CHECKSUM_COMPLETE) stays the same: the transport's checksum takes away what the
     * address adds. */
    __s64 difference = csum_diff(from, 16, to, 16, 0);
    failed = skb_store(skb, source ? SRC6 : DST6, to, 16, BPF_F_RECOMPUTE_CSUM);
    if (sum)
      failed |= l4_csum_replace(skb, sum, 0, difference, BPF_F_PSEUDO_HDR | zero);
  }
  __builtin_memcpy(from, to, 16);
  return failed;
}

/* Replaces an address in the inner packet of an ICMP error. */
INLINE long rewrite_inner(struct __sk_buff *skb, struct packet *p, int source, const __u8 *to)
{
  __u8 *from = source ? p->inner_src : p->inner_dst;
  long failed;
  if (p->family == 4) {
    /* The inner header's checksum takes away what the address adds, so the outer checksum stays the same. */
    __be32 was = *(__be32 *)from, is = *(const __be32 *)to;
    failed = l3_csum_replace(skb, p->inner + 10, was, is, 4);
    failed |= skb_store(skb, p->inner + (source ? 12 : 16), &is, 4, 0);
  } else {
    __s64 difference = csum_diff(from, 16, to, 16, 0);
    failed = skb_store(skb, p->inner + (source ? 8 : 24), to, 16, 0);
    failed |= l4_csum_replace(skb, p->l4 + 2, 0, difference, 0);
  }
  __builtin_memcpy(from, to, 16);
  return failed;
}

/* Replaces the source or destination port, or the identifier of a ping. In an ICMP error, it is the inner packet's. */
INLINE long rewrite_port(struct __sk_buff *skb, const struct packet *p, int source, __be16 is)
{
  __be16 was = source ? p->sport : p->dport;
  if (was == is)
    return 0;
  int error = p->kind == ERROR, ping = p->proto == IPPROTO_ICMP || p->proto == ICMP6;
  __u32 at = (error ? p->inner_l4 : p->l4) + (ping ? 4 : source ? 0 : 2);
  __u32 sum = error || ping ? p->l4 + 2 : checksum_at(p);
  __u64 zero = !error && p->proto == IPPROTO_UDP ? BPF_F_MARK_MANGLED_0 : 0;
  return l4_csum_replace(skb, sum, was, is, zero | 2) | skb_store(skb, at, &is, 2, 0);
}

/* Lowers the TTL by one. Returns 0 if the packet must not travel on. */
INLINE int decrement_ttl(struct __sk_buff *skb, struct packet *p)
{
  if (p->ttl <= 1)
    return 0;
  __u8 less = p->ttl - 1;
  if (p->family == 6)
    return !skb_store(skb, ETH_HLEN + 7, &less, 1, 0);
  __be16 was = htons((__u16)(p->ttl << 8)), is = htons((__u16)(less << 8));
  return !l3_csum_replace(skb, ETH_HLEN + 10, was, is, 2) && !skb_store(skb, ETH_HLEN + 8, &less, 1, 0);
}
