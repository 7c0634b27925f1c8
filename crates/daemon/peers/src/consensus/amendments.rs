//! Lets the amendments that wait on one voter share a vote. Each vote stores and sends the whole register.

use dunlin_cluster::register::Amendment;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::register::Register;
use dunlin_sys::mutex::lock;
use std::sync::{Arc, Mutex};

/// How many amendments one proposal takes along.
const MAX_SHARING: usize = 64;

/// The amendments for which threads wait, oldest first, each with the node that has asked.
#[derive(Default)]
pub(super) struct Amendments(Mutex<Vec<Arc<(Slot, Amendment)>>>);

/// The place of an amendment while its thread waits.
pub(super) struct Entry<'a> {
    list: &'a Amendments,
    amendment: Arc<(Slot, Amendment)>,
}

impl Amendments {
    /// Offers an amendment to the proposals of other threads. Its own thread still checks each decided table.
    pub fn enter(&self, from: Slot, amendment: &Amendment) -> Option<Entry<'_>> {
        let amendment = can_follow_others(amendment).then(|| Arc::new((from, amendment.clone())))?;
        lock(&self.0).push(amendment.clone());
        Some(Entry { list: self, amendment })
    }

    /// Applies the waiting amendments to `register`, which is proposed to follow that of `table`.
    pub fn add_to(&self, table: &Members, register: &mut Register) {
        let waiting = Vec::from_iter(lock(&self.0).iter().take(MAX_SHARING).cloned());
        for entry in waiting {
            let (from, amendment) = &*entry;
            let applied_to = |before: &Register| {
                let mut after = before.clone();
                amendment
                    .apply((*from, table), &mut [], &mut after)
                    .ok()
                    .map(|()| after)
            };
            // One that is decided already must not undo a later one, as an `Add` would undo its `Remove`.
            let is_open = applied_to(&table.register).is_some_and(|after| after != table.register);
            if is_open && let Some(after) = applied_to(register) {
                *register = after;
            }
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        lock(&self.list.0).retain(|other| !Arc::ptr_eq(other, &self.amendment));
    }
}

/// Whether an amendment reads only the register that it changes. The others judge by the decided table, so they come first
/// in a proposal.
fn can_follow_others(amendment: &Amendment) -> bool {
    match amendment {
        Amendment::Add(..)
        | Amendment::Remove(_)
        | Amendment::Files(..)
        | Amendment::Settle(..)
        | Amendment::Relaunch(..)
        | Amendment::AddVolume(..)
        | Amendment::Name(..)
        | Amendment::Unname(_)
        | Amendment::Connect(..)
        | Amendment::Project(..)
        | Amendment::Pulled(..)
        | Amendment::Sleeping(_) => true,
        Amendment::Drained(_)
        | Amendment::Retire
        | Amendment::PassVolume(..)
        | Amendment::SeizeVolume(..)
        | Amendment::ReleaseVolume(..)
        | Amendment::PassObjects(..)
        | Amendment::ReplaceAll(..)
        | Amendment::Mirror(..)
        | Amendment::Reboots(..) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::ids::RunId;
    use dunlin_proto::register::Bearer;

    fn bearer(nonce: u64) -> Bearer {
        let origin = Slot(1);
        Bearer::new(RunId { origin, nonce }, 0)
    }

    #[test]
    fn a_proposal_takes_along_what_waits_and_fits() {
        let list = Amendments::default();
        let enter = |name: &str, number| list.enter(Slot(1), &Amendment::Name(name.into(), bearer(number)));
        let _entries = [enter("a", 1), enter("a", 2), enter("b", 3)];
        drop(enter("withdrawn", 4));
        let mut register = Register::default();
        list.add_to(&Members::default(), &mut register);
        assert_eq!(
            register.names,
            [("a".into(), bearer(1)), ("b".into(), bearer(3))].into()
        );
    }

    #[test]
    fn a_decided_amendment_does_not_undo_the_next_one() {
        let list = Amendments::default();
        let _entry = list.enter(Slot(1), &Amendment::Name("a".into(), bearer(1)));
        let mut table = Members::default();
        table.register.names.insert("a".into(), bearer(1));
        let mut without_name = Register::default();
        list.add_to(&table, &mut without_name);
        assert_eq!(without_name, Register::default());
    }
}
