/* A client may use one port for connections to the same server at two addresses of the nodes. In a nest, they would be
 * one connection. So the second one gets an *alias* for the client's port.
 *
 * Any node that knows of the first connection gives the alias to the SYN. The portal sees it in the answer, and
 * translates from then on. */
#pragma once

#include "passages.h"

/* The alias of a port, or the port of an alias. Those of Linux's ephemeral ports lie below their range. */
INLINE __be16 alias_of(__be16 port, __u16 portal)
{
  __be16 alias = port ^ htons(0xffff - portal);
  return alias ? alias : port;
}

/* Whether this node has an open passage for the ports of an inner key, at another address than this one. */
INLINE int has_other_passage(struct passage_key *k, const __u8 *address)
{
  struct passage *inner = map_lookup(&called, k);
  if (!inner || same(inner->address, address))
    return 0;
  __builtin_memcpy(k->address, inner->address, 16);
  struct passage *outer = map_lookup(&called, k);
  __builtin_memset(k->address, 0, 16);
  return outer && !outer->closed && !outer->has_alias;
}

/* Whether this nest knows the ports of a SYN from an open connection by another portal. If that has its socket beside the
 * listener, the kernel tells: it does not accept the first SYN, and the client repeats it. */
INLINE int has_other_portal(const struct flow_key *k, __u16 portal)
{
  struct portal *known = map_lookup(&portals, k);
  if (!known || known->hop == portal)
    return 0;
  if (known->proposed == portal) {
    known->proposed = known->hop;
    return 1;
  }
  struct entry *socket = entry_of(k);
  if (!socket || socket->seen)
    return 0;
  struct entry *listener = map_lookup(&ports, k); /* k begins as a port_key */
  return listener && listener->hop != socket->hop;
}

/* Gives an alias to a SYN of another node's portal, if it needs one. */
INLINE void give_alias(struct __sk_buff *skb, const struct config *c, struct packet *p)
{
  __u16 portal = portal_named(p, p->dst);
  if (portal == NOWHERE || portal == c->self)
    return;
  struct passage_key k = {};
  destination(p, &k.flow);
  if (has_other_passage(&k, p->dst) || has_other_portal(&k.flow, portal)) {
    __be16 alias = alias_of(p->sport, portal);
    rewrite_port(skb, p, 1, alias);
    p->sport = alias;
  }
}

/* Lets a passage use its alias, if a SYN-ACK to that alias answers its SYN. Overwrites `k`. */
INLINE void adopt_alias(struct __sk_buff *skb, const struct config *c, const struct packet *p, struct passage_key *k)
{
  __builtin_memset(k, 0, sizeof *k);
  source(p, &k->flow);
  k->flow.peer_port = alias_of(p->dport, c->self);
  struct passage *inner = map_lookup(&called, k), *outer;
  if (!inner || inner->has_alias || inner->syn + 1 != tcp_number(skb, p, ACKNOWLEDGED))
    return;
  __builtin_memcpy(k->address, inner->address, 16);
  if (!(outer = map_lookup(&called, k)))
    return;
  outer->has_alias = 1;
  struct passage aliased = *inner;
  aliased.has_alias = 1;
  __builtin_memset(k->address, 0, 16);
  k->flow.peer_port = p->dport;
  map_update(&called, k, &aliased, BPF_ANY);
}
