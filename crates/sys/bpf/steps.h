/* The *steps*: long ways of a packet that several programs share.
 *
 * The kernel verifies each copy of an inline function, and each start of a daemon waits for that. So a step is a program
 * of its own, which the others enter by a tail call. It reads the packet again, with all that they have rewritten. */
#pragma once

#include "lookup.h"

/* In the order of STEPS in src/steer/load.rs. */
enum step { TO_INSIDE, THROUGH_PORTAL, STEPS };

/* Unlike the other tables, this one belongs to the programs of one build. */
struct {
  UINT(type, BPF_MAP_TYPE_PROG_ARRAY);
  UINT(max_entries, STEPS);
  TYPE(key, __u32);
  TYPE(value, __u32);
} steps SEC(".maps");

/* The words of the packet's control block that carry the arguments of a step. */
enum { STEP_FROM, STEP_ORIGIN };

INLINE int go_on(struct __sk_buff *skb, enum step step, __u16 origin, enum from from)
{
  skb->cb[STEP_FROM] = from;
  skb->cb[STEP_ORIGIN] = origin;
  tail_call(skb, &steps, step);
  return DROP;
}
