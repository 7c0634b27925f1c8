//! Foresees the fsync(2) of a program that syncs after the same number of writes each time, as a database does.
//!
//! The disk then works while the reply to the write and the request for the sync are on their way.

/// The writes of one opening.
#[derive(Debug, Default)]
pub(crate) struct Rhythm {
    since_sync: u32,
    before_sync: u32,
}

impl Rhythm {
    /// Returns whether a sync is likely to follow this write.
    pub fn wrote(&mut self) -> bool {
        self.since_sync = self.since_sync.saturating_add(1);
        self.since_sync == self.before_sync
    }

    pub fn synced(&mut self) {
        self.before_sync = std::mem::take(&mut self.since_sync);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_is_foreseen_once_after_each_one() {
        let mut rhythm = Rhythm::default();
        assert_eq!([(); 2].map(|()| rhythm.wrote()), [false; 2]);
        rhythm.synced();
        assert_eq!([(); 4].map(|()| rhythm.wrote()), [false, true, false, false]);
    }
}
