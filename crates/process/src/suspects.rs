//! Tells which obstacles of descriptors count while a tree runs.
//!
//! Its processes are examined one after the other. A connection that begins or ends meanwhile shows only one end, and a new child
//! has the pipes of its parent, so a busy server always seems to have an obstacle. Only the freeze sees all at one moment. But
//! a true obstacle should be found before memory is sent. So the first look reports all, and a later one only those that it finds
//! again. Any other such descriptor is left out of the plan, and the freeze examines it like a new one.

use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// A process by its PID on this machine, and the link of one of its descriptors in /proc.
type Suspect = (i32, PathBuf);

/// The descriptors that have had obstacles. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct Suspects {
    /// Those of the earlier looks. `None` in the first one.
    earlier: Option<Arc<BTreeSet<Suspect>>>,
    found: Arc<Mutex<BTreeSet<Suspect>>>,
}

impl Suspects {
    /// For processes that are stopped right after the look. No obstacle counts.
    pub fn none() -> Suspects {
        Suspects::default().for_next_look()
    }

    /// Only what has been found so far counts in that look.
    pub fn for_next_look(&self) -> Suspects {
        Suspects {
            earlier: Some(Arc::new(lock(&self.found).clone())),
            found: self.found.clone(),
        }
    }

    /// Notes a descriptor with an obstacle, and returns whether that counts.
    pub fn counts(&self, host: i32, link: &Path) -> bool {
        let suspect = (host, link.to_owned());
        let counts = self.earlier.as_ref().is_none_or(|earlier| earlier.contains(&suspect));
        lock(&self.found).insert(suspect);
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_the_first_look_only_an_obstacle_counts_that_is_found_again() {
        let [device, call, other_call] = ["/dev/kvm", "socket:[7]", "socket:[8]"].map(Path::new);
        let first = Suspects::default();
        assert!(first.counts(1, device) && first.counts(1, call));
        let second = first.for_next_look();
        assert!(second.counts(1, device) && !second.counts(2, device));
        assert!(!second.counts(1, other_call) && !second.counts(1, other_call));
        assert!(second.for_next_look().counts(1, other_call));
        assert!(!Suspects::none().counts(1, device));
    }
}
