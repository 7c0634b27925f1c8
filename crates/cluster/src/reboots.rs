//! The votes of a rolling reboot. Only one node has its turn, because each vote names the record that it replaces.

use dunlin_proto::ids::Slot;
use dunlin_proto::reboots::{RebootStep, RebootTerms, Reboots};

/// The story keeps its last sentences.
const MAX_STORY: usize = 256;

/// What a vote expects of the register: the id and the serial of its record.
pub type Stamp = Option<(i64, i64)>;

/// That of a record.
pub fn stamp(reboots: Option<&Reboots>) -> Stamp {
    reboots.map(|reboots| (reboots.id, reboots.serial))
}

/// A new record. The node that was `asked` comes last, so that its user sees as much as possible.
pub fn begin(id: i64, mut nodes: Vec<Slot>, asked: Slot, terms: RebootTerms) -> Reboots {
    let mut named = std::collections::BTreeSet::new();
    nodes.retain(|node| named.insert(*node));
    nodes.sort_by_key(|node| *node == asked);
    Reboots {
        id,
        serial: 0,
        terms,
        waiting: nodes,
        step: RebootStep::Checking,
        was_drained: true,
        programs: Vec::new(),
        story: Vec::new(),
    }
}

/// Has a new record begin with the node at which the `last` one has stopped, if that is still drained for it. The node then
/// takes its programs back at the end of its turn.
pub fn resume(new: &mut Reboots, last: &Reboots, drained: &std::collections::BTreeSet<Slot>) {
    let is_left_drained = |node: &&Slot| !last.was_drained && drained.contains(node);
    if let Some(node) = last.waiting.first().filter(is_left_drained)
        && new.waiting.contains(node)
    {
        new.waiting.sort_by_key(|other| other != node);
        new.was_drained = false;
        new.programs.clone_from(&last.programs);
    }
}

/// The record at another step of the same turn.
pub fn at_step(reboots: &Reboots, step: RebootStep) -> Reboots {
    Reboots {
        serial: reboots.serial + 1,
        step,
        ..reboots.clone()
    }
}

/// The record at the next node's turn.
pub fn after_turn(reboots: &Reboots, told: Vec<String>) -> Reboots {
    let mut story = [reboots.story.clone(), told].concat();
    story.drain(..story.len().saturating_sub(MAX_STORY));
    Reboots {
        waiting: reboots.waiting.iter().skip(1).copied().collect(),
        was_drained: true,
        programs: Vec::new(),
        story,
        ..at_step(reboots, RebootStep::Checking)
    }
}

/// Replaces the `present` record if it is the one that the asker has `seen`. Other reboots cannot replace running ones.
pub(crate) fn replace(present: &mut Option<Box<Reboots>>, seen: Stamp, next: Option<&Reboots>) {
    let running = present.as_deref().filter(|reboots| reboots.turn().is_some());
    let overlaps = running.is_some_and(|running| next.is_none_or(|next| next.id != running.id));
    if stamp(present.as_deref()) == seen && !overlaps {
        *present = next.cloned().map(Box::new);
    }
}

/// Stops the reboots if one of their nodes has left the cluster. A later node may get its slot.
pub(crate) fn tidy(reboots: &mut Reboots, is_member: impl Fn(&Slot) -> bool) {
    if reboots.turn().is_some() && !reboots.waiting.iter().all(is_member) {
        *reboots = at_step(
            reboots,
            RebootStep::Stopped("one of the nodes has left the cluster".into()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(id: i64) -> Reboots {
        begin(id, [1, 2, 3, 2].map(Slot).into(), Slot(1), RebootTerms::default())
    }

    #[test]
    fn each_node_has_one_turn_and_the_asked_one_the_last() {
        let all = std::iter::successors(Some(of(1)), |reboots| Some(after_turn(reboots, Vec::new())));
        assert_eq!(
            Vec::from_iter(all.map_while(|reboots| reboots.turn())),
            [2, 3, 1].map(Slot)
        );
    }

    #[test]
    fn two_reboots_never_overlap() {
        let mut present = None;
        replace(&mut present, None, Some(&of(1)));
        for seen in [None, stamp(Some(&of(1)))] {
            replace(&mut present, seen, Some(&of(2)));
            replace(&mut present, seen, None);
        }
        assert_eq!(present.as_deref(), Some(&of(1)));

        let stopped = at_step(&of(1), RebootStep::Stopped("cancelled".into()));
        replace(&mut present, stamp(Some(&of(1))), Some(&stopped));
        replace(&mut present, stamp(Some(&stopped)), Some(&of(2)));
        assert_eq!(present.as_deref(), Some(&of(2)));
    }

    #[test]
    fn a_late_vote_does_not_undo_a_stop() {
        let mut present = Some(Box::new(of(1)));
        tidy(present.as_mut().unwrap(), |node| *node != Slot(3));
        replace(
            &mut present,
            stamp(Some(&of(1))),
            Some(&at_step(&of(1), RebootStep::Draining)),
        );
        assert_eq!(present.unwrap().turn(), None);
    }
}
