/* Tells a program that it cannot reach an address, so that it need not wait for a timeout. */
#pragma once

#include "lookup.h"

INLINE __u16 fold(__s64 sum)
{
  __u32 half = ((__u32)sum & 0xffff) + ((__u32)sum >> 16);
  return (__u16)~(half + (half >> 16));
}

/* Whether a packet may begin an exchange. Only such a one is refused. */
INLINE int is_first(const struct packet *p)
{
  return is_opening(p) || (p->kind != ERROR && p->kind != LATER && p->kind != OTHER && p->proto != IPPROTO_TCP);
}

/* Turns a packet from the nest into the ICMP error "destination unreachable" about it (RFC 792, RFC 4443), and sends that
 * back. */
INLINE int refuse_with(struct __sk_buff *skb, const struct config *c, const struct packet *p, __u8 code)
{
  union {
    struct {
      struct iphdr ip;
      __u16 icmp[4];
      __u8 about[sizeof(struct iphdr) + 8];
    } four;
    struct {
      struct ipv6hdr ip;
      __u16 icmp[4];
      __u8 about[sizeof(struct ipv6hdr) + 16];
    } six;
  } error = {};
  __u32 size;
  if (p->family == 4) {
    size = sizeof error.four;
    if (skb_load(skb, ETH_HLEN, error.four.about, sizeof error.four.about))
      return drop(ODD);
    error.four.ip = (struct iphdr){.version = 4, .ihl = 5, .tot_len = htons(sizeof error.four), .ttl = 64, .protocol = IPPROTO_ICMP};
    error.four.ip.saddr = *(const __be32 *)p->dst;
    error.four.ip.daddr = *(const __be32 *)p->src;
    error.four.ip.check = fold(csum_diff(0, 0, &error.four.ip, sizeof error.four.ip, 0));
    error.four.icmp[0] = htons(3 << 8 | code);
    error.four.icmp[1] = fold(csum_diff(0, 0, error.four.icmp, 8 + sizeof error.four.about, 0));
  } else {
    enum { LENGTH = 8 + sizeof error.six.about };
    size = sizeof error.six;
    enum { ALWAYS = sizeof error.six.about - 8 };
    if (skb_load(skb, ETH_HLEN, error.six.about, ALWAYS))
      return drop(ODD);
    /* In a fragment, the ports come after another header. */
    if (p->first && skb_load(skb, ETH_HLEN + ALWAYS, error.six.about + ALWAYS, 8))
      return drop(ODD);
    error.six.ip = (struct ipv6hdr){.version = 6, .payload_len = htons(LENGTH), .nexthdr = ICMP6, .hop_limit = 64};
    __builtin_memcpy(&error.six.ip.saddr, p->dst, 16);
    __builtin_memcpy(&error.six.ip.daddr, p->src, 16);
    error.six.icmp[0] = htons(1 << 8 | code);
    /* The addresses lie right in front of the message. The rest of the pseudo-header is the seed. */
    error.six.icmp[1] = fold(csum_diff(0, 0, (__u8 *)&error + 8, 32 + LENGTH, htons(LENGTH + ICMP6)));
  }
  if (skb_change_tail(skb, ETH_HLEN + size, 0) || skb_store(skb, ETH_HLEN, &error, size, 0))
    return drop(ODD);
  drop(UNREACHABLE);
  /* `park_in` finds out whether the sender is a container. */
  return p->family == 4 && has_networks() ? redirect(c->park_if, BPF_F_INGRESS) : redirect_peer(c->nest_if, 0);
}

/* The same with the code "no route". */
INLINE int refuse(struct __sk_buff *skb, const struct config *c, const struct packet *p)
{
  return refuse_with(skb, c, p, 0);
}
