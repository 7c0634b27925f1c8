//! Has the receiver open the files that clients hold, before the last round. That round sends only the differences.

use super::census::Census;
use super::content::Feed;
use super::steps::{CopyStep, HeldFile, SessionState, Shape};
use crate::server::Server;
use dunlin_files::local::Inode;
use rustix::fs::OFlags;
use std::collections::{HashMap, HashSet};
use std::io;

#[derive(Default)]
pub(super) struct Staging {
    sent: HashMap<HeldFile, (Inode, SessionState)>,
    /// The files that may be others in the copy than when they were sent.
    replaced: HashSet<Inode>,
}

impl Staging {
    pub fn replace(&mut self, file: Inode) {
        self.replaced.extend((!self.sent.is_empty()).then_some(file));
    }

    /// Returns whether the receiver has all now. A file that is newer than the census is left out.
    pub fn update(&mut self, server: &Server, census: &Census, feed: &mut Feed<'_>) -> io::Result<bool> {
        let (held, mut due) = (server.held_files()?, Vec::new());
        let mut stale = std::mem::replace(&mut self.sent, HashMap::with_capacity(held.len()));
        for (key, now) in held {
            if stale.get(&key) == Some(&now) && !self.replaced.contains(&now.0) {
                self.sent.extend(stale.remove_entry(&key));
            } else {
                due.push((key, now));
            }
        }
        self.replaced.clear();
        stale
            .into_keys()
            .try_for_each(|key| feed.send(&CopyStep::Unstage(key)))?;
        due.sort_unstable_by_key(|(_, (file, _))| *file);
        let (mut selected, mut is_complete) = (None, true);
        for (key, (file, state)) in due {
            let spot = census.spots_of(file).next();
            let Some(spot) = spot.filter(|_| fits(&state, &census.all.files[&file].shape)) else {
                is_complete = false;
                continue;
            };
            if selected.replace(file) != Some(file) {
                feed.send(&CopyStep::Select(spot.clone()))?;
            }
            feed.send(&CopyStep::Stage(key, state.clone()))?;
            self.sent.insert(key, (file, state));
        }
        Ok(is_complete)
    }
}

/// The census may have an earlier file with the same inode.
fn fits(state: &SessionState, shape: &Shape) -> bool {
    let SessionState::Opening { flags, .. } = state else {
        return true;
    };
    *shape == Shape::Regular || *shape == Shape::Directory && flags & OFlags::ACCMODE.bits() == 0
}
