//! Keeps account of the clients that must hear of the growth of a file. It makes no system call.
//!
//! A fault beyond the size that a kernel knows is SIGBUS, without a request. So a client that has mapped a file needs each new
//! size, also while it has no oplock.

use super::turns::ClientInode;
use dunlin_files::local::Inode;
use dunlin_sys::PAGE;
use std::collections::HashMap;

/// The parties that have had an oplock, and still have the file open.
#[derive(Default)]
pub(super) struct Sizes(HashMap<Inode, HashMap<ClientInode, Mapper>>);

#[derive(Default)]
struct Mapper {
    untold: Option<u64>,
    is_unconfirmed: bool,
    /// A silent client is waited for only once.
    is_late: bool,
}

impl Sizes {
    pub fn add(&mut self, file: Inode, party: ClientInode) {
        self.0.entry(file).or_default().entry(party).or_default();
    }

    pub fn remove(&mut self, is_one: impl Fn(ClientInode) -> bool) {
        self.0.retain(|_, all| {
            all.retain(|party, _| !is_one(*party));
            !all.is_empty()
        });
    }

    /// The holders that have mapped a file as this node.
    pub fn holders(&self, file: Inode, node: u64) -> Vec<u64> {
        let all = self.0.get(&file).into_iter().flat_map(HashMap::keys);
        all.filter(|party| party.1 == node).map(|party| party.0).collect()
    }

    pub fn has_others(&mut self, file: Inode, own: ClientInode) -> bool {
        self.others(file, own).next().is_some()
    }

    /// A party has changed the size. The others are told if the file has more pages by that.
    pub fn change(&mut self, file: Inode, own: ClientInode, before: u64, after: u64) {
        let has_more_pages = after.div_ceil(PAGE) > before.div_ceil(PAGE);
        for other in self
            .others(file, own)
            .filter(|it| has_more_pages || it.untold.is_some())
        {
            // Two writes may end in either order.
            other.untold = other.untold.filter(|_| after > before).max(Some(after));
        }
    }

    pub fn is_awaited(&mut self, file: Inode, own: ClientInode) -> bool {
        self.others(file, own).any(|it| it.is_behind() && !it.is_late)
    }

    pub fn end_wait(&mut self, file: Inode, own: ClientInode) {
        self.others(file, own).for_each(|it| it.is_late = it.is_behind());
    }

    pub fn has_news(&mut self, holder: u64) -> bool {
        self.of(holder).any(|(_, it)| it.untold.is_some())
    }

    /// The nodes of a holder that have grown, with their sizes.
    pub fn tell(&mut self, holder: u64) -> Vec<(u64, u64)> {
        let each = self.of(holder).filter_map(|(party, it)| {
            let size = it.untold.take()?;
            it.is_unconfirmed = true;
            Some((party.1, size))
        });
        each.collect()
    }

    /// The holder's kernel has the sizes that it was told.
    pub fn confirm(&mut self, holder: u64) {
        self.of(holder)
            .for_each(|(_, it)| (it.is_unconfirmed, it.is_late) = (false, false));
    }

    fn of(&mut self, holder: u64) -> impl Iterator<Item = (&ClientInode, &mut Mapper)> {
        self.0
            .values_mut()
            .flatten()
            .filter(move |(party, _)| party.0 == holder)
    }

    fn others(&mut self, file: Inode, own: ClientInode) -> impl Iterator<Item = &mut Mapper> {
        let all = self.0.get_mut(&file).into_iter().flatten();
        all.filter(move |(party, _)| **party != own).map(|(_, it)| it)
    }
}

impl Mapper {
    fn is_behind(&self) -> bool {
        self.untold.is_some() || self.is_unconfirmed
    }
}
