//! Gives each open file description of a move a key, and keeps what was read of it for the other processes.
//!
//! A description has the same key in all processes of the move, and keeps it from the plan to the freeze.

use crate::descriptors::glimpse::{Glimpse, Glimpsed, glimpse_after};
use crate::descriptors::nameless::Outlines;
use crate::descriptors::once::ReadOnce;
use crate::parallel;
use dunlin_sys::holders::{self, TableEntry};
use dunlin_sys::inspect;
use dunlin_sys::procfs::ProcDir;
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;

/// The open file descriptions that were found in the processes of a move, and their keys.
#[derive(Default)]
pub struct Met {
    all: Vec<Known>,
    /// The indexes of the descriptions with each name.
    named: HashMap<OsString, Vec<usize>>,
    /// The indexes of those that had a clue at some time. Thousands may have one name.
    by_clue: HashMap<Clue, Vec<usize>>,
    /// The shared memory that was found in this round.
    memories: BTreeSet<u64>,
    /// The nameless files that were found in this round.
    pub nameless: Outlines,
    /// The descriptions that were read in this round.
    pub once: ReadOnce,
    glimpsed: Glimpsed,
    /// The process that is being read, and its table.
    listed: Option<(i32, Vec<TableEntry>)>,
    /// The stopped processes that were read side by side.
    sighted: HashMap<i32, Sighted>,
    /// The IPC namespaces whose objects were read in this round.
    namespaces: BTreeSet<u64>,
    round: u32,
    /// Our own descriptors of descriptions in flight, each after its key.
    held: Vec<(u64, OwnedFd)>,
}

/// The table of a process, and its descriptors unless they are as planned.
type Sighted = (Vec<TableEntry>, io::Result<Option<Vec<Glimpse>>>);

/// So many descriptors of a single process are compared sooner than the kernel lists them.
const FEW: usize = 32;

#[derive(PartialEq, Eq, Hash)]
enum Clue {
    /// The PID on this machine, and the number of the descriptor.
    Place(i32, i32),
    Tag(Option<u64>),
}

struct Known {
    host: i32,
    glimpse: Glimpse,
    /// See [`TableEntry::description`].
    tag: Option<u64>,
    round: u32,
}

impl Met {
    /// Begins a new round, in which all processes are read again. What was found before may have changed.
    pub fn begin(&mut self) {
        self.begin_for_more();
        self.held.clear();
        self.memories.clear();
        self.nameless.clear();
        self.namespaces.clear();
    }

    /// Begins a round for the plans of further processes. They leave out the contents that earlier plans have.
    pub fn begin_for_more(&mut self) {
        self.round += 1;
        (self.once, self.glimpsed, self.listed, self.sighted) = Default::default();
    }

    /// Whether this shared memory is new in this round.
    pub fn is_first(&mut self, memory: u64) -> bool {
        self.memories.insert(memory)
    }

    fn list(&mut self, host: i32) {
        self.listed = holders::table(host).map(|table| (host, table));
    }

    /// Reads all descriptors of a process for its plan.
    pub fn glimpse_first(&mut self, host: i32, is_of_tree: bool) -> io::Result<Vec<Glimpse>> {
        let mut all = self.glimpse(host, is_of_tree, &[], &[])?.unwrap_or_default();
        if is_of_tree {
            // The processes run, so a new file may have the tag of one that was closed meanwhile.
            let links = ProcDir::process(host).descriptors()?;
            if !all
                .iter()
                .all(|it| links.link(it.number).is_ok_and(|link| link == it.link))
            {
                self.glimpsed = Glimpsed::default();
                all = self.glimpse(host, true, &[], &[])?.unwrap_or_default();
            }
        }
        if !is_of_tree && are_many(&all) {
            self.list(host);
        }
        Ok(all)
    }

    /// Does the work of [`Met::glimpse`] for the stopped processes of a tree on all CPUs.
    pub fn glimpse_all(&mut self, all: &[(i32, &[Glimpse], &[File])]) {
        let Some((last, others @ [_, ..])) = all.split_last() else {
            return;
        };
        let glimpsed = &self.glimpsed;
        let sight = |&(host, planned, infos): &(i32, &[Glimpse], &[File])| {
            let table = holders::table(host)?;
            let changed = glimpsed.of(&ProcDir::process(host), &table, planned, infos);
            Some((host, (table, changed)))
        };
        // One goes first, so that no two threads read what all of them share.
        self.sighted.extend(sight(last));
        self.sighted.extend(parallel::map(others, sight).into_iter().flatten());
    }

    /// A descriptor of the process that was listed last.
    pub fn entry(&self, host: i32, number: i32) -> Option<&TableEntry> {
        let (_, table) = self.listed.as_ref().filter(|it| it.0 == host)?;
        table.get(table.binary_search_by_key(&number, |it| it.number).ok()?)
    }

    /// Reads all descriptors of a stopped process. `infos` are the open fdinfo files of the first `planned` ones.
    /// `None` if all are as planned. A small table is listed only if the caller `needs_table`.
    pub fn glimpse(
        &mut self,
        host: i32,
        needs_table: bool,
        planned: &[Glimpse],
        infos: &[File],
    ) -> io::Result<Option<Vec<Glimpse>>> {
        if let Some((table, changed)) = self.sighted.remove(&host) {
            self.listed = Some((host, table));
            return changed;
        }
        self.listed = None;
        if needs_table || are_many(planned) {
            self.list(host);
        }
        let dir = ProcDir::process(host);
        match self.listed.as_ref().filter(|it| it.0 == host) {
            Some((_, table)) => self.glimpsed.of(&dir, table, planned, infos),
            None => Ok(Some(glimpse_after(&dir, planned, infos)?).filter(|now| now != planned)),
        }
    }

    /// Whether this IPC namespace is new in this round.
    pub fn is_first_in(&mut self, namespace: u64) -> bool {
        self.namespaces.insert(namespace)
    }

    /// Keeps a description in flight open, so that it is recognized when it is found again.
    pub(crate) fn hold(&mut self, key: u64, handle: OwnedFd) {
        self.held.push((key, handle));
    }

    /// Our own descriptors of the descriptions in flight, each after its key.
    pub fn in_flight(&self) -> &[(u64, OwnedFd)] {
        &self.held
    }

    /// Returns the key of a description, and gives it one if it is new.
    pub fn key(&mut self, host: i32, glimpse: &Glimpse) -> io::Result<u64> {
        let (tag, names_one) = (
            self.entry(host, glimpse.number).map(|it| it.description),
            glimpse.names_one(),
        );
        let candidates = match tag.filter(|_| !names_one) {
            Some(_) => {
                [Clue::Place(host, glimpse.number), Clue::Tag(tag), Clue::Tag(None)].map(|it| self.by_clue.get(&it))
            }
            None => [self.named.get(glimpse.link.as_os_str()), None, None],
        };
        let is_of_now = |at: &&usize| self.all[**at].round == self.round;
        let has_its_number = |at: &&usize| {
            let known = &self.all[**at];
            (known.host, known.glimpse.number) == (host, glimpse.number) && !is_own(host)
        };
        let may_be_it = |at: &&usize| {
            names_one || self.all[**at].tag.zip(tag).is_none_or(|(one, other)| one == other) || has_its_number(at)
        };
        let alike = || {
            candidates
                .into_iter()
                .flatten()
                .flatten()
                .filter(|at| may_be_it(at) && self.all[**at].glimpse.is_like(glimpse))
        };
        let is_it = |at: &&usize| {
            let known = &self.all[**at];
            let (hosts, numbers) = ((host, known.host), (glimpse.number, known.glimpse.number));
            // The descriptor of an earlier round may be closed. Then only the name can tell.
            names_one || inspect::same_description(hosts, numbers).unwrap_or(false)
        };
        // Descriptions of this round decide what is shared now. If there is none, an earlier description passes on its
        // key. One with the same process and number is preferred, even if the description behind it has changed.
        let met = alike().filter(is_of_now).find(|at| has_its_number(at) || is_it(at));
        if let Some(at) = met {
            return Ok(*at as u64 + 1);
        }
        let earlier = || alike().filter(|at| !is_of_now(at));
        let lends = earlier()
            .find(has_its_number)
            .or_else(|| earlier().find(is_it))
            .copied();
        let Some(at) = lends else {
            return Ok(self.new_key(host, glimpse.clone(), tag));
        };
        let known = &mut self.all[at];
        known.round = self.round;
        if (known.host, known.glimpse.number, known.tag) != (host, glimpse.number, tag) {
            (known.host, known.glimpse.number, known.tag) = (host, glimpse.number, tag);
            self.add_clues(at);
        }
        Ok(at as u64 + 1)
    }

    /// A key that no description has had.
    pub(super) fn new_key(&mut self, host: i32, glimpse: Glimpse, tag: Option<u64>) -> u64 {
        let (at, round) = (self.all.len(), self.round);
        self.named.entry(glimpse.link.clone().into()).or_default().push(at);
        self.all.push(Known {
            host,
            glimpse,
            tag,
            round,
        });
        self.add_clues(at);
        at as u64 + 1
    }

    fn add_clues(&mut self, at: usize) {
        let Known { host, glimpse, tag, .. } = &self.all[at];
        if !glimpse.names_one() {
            for clue in [Clue::Place(*host, glimpse.number), Clue::Tag(*tag)] {
                self.by_clue.entry(clue).or_default().push(at);
            }
        }
    }

    /// Whether the descriptors share descriptions as they did when they had these keys. Two descriptors of one file can
    /// begin or cease to share a description without a visible change in their glimpses.
    pub fn share_as(&mut self, host: i32, glimpses: &[Glimpse], keys: impl Iterator<Item = u64>) -> io::Result<bool> {
        for (glimpse, key) in glimpses.iter().zip(keys) {
            if !glimpse.names_one() && self.key(host, glimpse)? != key {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn are_many(all: &[Glimpse]) -> bool {
    all.iter().filter(|it| !it.names_one()).nth(FEW).is_some()
}

/// Our own descriptors belong to descriptions in flight, and their numbers are used again.
fn is_own(host: i32) -> bool {
    static OWN: LazyLock<u32> = LazyLock::new(std::process::id);
    host == *OWN as i32
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    fn glimpse(file: &impl AsRawFd) -> Glimpse {
        let seen = Glimpse::of(&ProcDir::own(), file.as_raw_fd());
        seen.expect("readable").expect("open")
    }

    #[test]
    fn many_opens_of_one_file_keep_their_keys_and_a_duplicate_shares_one() {
        let (host, mut met) = (std::process::id() as i32, Met::default());
        let mut files = Vec::from_iter((0..50).map(|_| File::open("/dev/null").unwrap()));
        files.push(files[6].try_clone().unwrap());
        // A process may be listed in one round and not in another.
        for is_listed in [false, true, true, false] {
            met.begin();
            if is_listed {
                met.list(host);
            }
            let keys = Vec::from_iter(files.iter().map(|it| met.key(host, &glimpse(it)).unwrap()));
            assert_eq!(keys, Vec::from_iter((1..=50).chain([7])));
        }
    }

    #[test]
    fn a_socket_keeps_its_key_when_it_gets_another_number() {
        let host = std::process::id() as i32;
        let mut met = Met::default();
        let (first, _peer) = UnixStream::pair().expect("a socket pair");
        let key = met.key(host, &glimpse(&first)).expect("a key");
        let second = first.try_clone().expect("a duplicate");
        drop(first);
        met.begin();
        assert_eq!(met.key(host, &glimpse(&second)).expect("a key"), key);
    }
}
