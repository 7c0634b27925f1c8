//! Finds the processes of the nest that can read a pipe or socket, and how many bytes they wait for.

use super::Relays;
use super::transfer::WINDOW_BYTES;
use dunlin_nest::tasks::descendants_of;
use dunlin_process::relaying::Inode;
use dunlin_process::waiting::{self, Wait};
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect::thread_time;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::FdInfo;
use rustix::fs::OFlags;
use std::collections::BTreeSet;
use std::time::Instant;

/// The pause after a search of the nest is so many times as long as the search.
const SEARCH_SHARE: u32 = 20;
/// How often a search lists the processes. A reader may fork and close its descriptor meanwhile.
const MAX_LISTINGS: usize = 4;

/// The readers of one object.
pub(super) struct Readers {
    inode: Inode,
    /// The PID in the nest, the PID on this machine, and the number of the descriptor.
    known: Vec<(Pid, i32, i32)>,
    next_search: Instant,
}

impl Readers {
    pub fn of(inode: Inode) -> Readers {
        Readers {
            inode,
            known: Vec::new(),
            next_search: Instant::now(),
        }
    }

    /// Whether a search has just shown that no process can read the object.
    pub fn are_gone(&mut self, relays: &Relays) -> bool {
        let has_one = self.known.iter().any(|(_, host, fd)| self.flags(*host, *fd).is_some());
        !has_one && self.search(relays) && self.known.is_empty()
    }

    /// For how many bytes a program waits. The object must be empty.
    pub fn demand(&mut self, relays: &Relays) -> u64 {
        self.search(relays);
        let programs = self.known.iter().filter(|(pid, ..)| !(relays.is_unsettled)(*pid));
        let demands = programs.filter_map(|(_, host, fd)| {
            let flags = self.flags(*host, *fd)?;
            Some(match waiting::for_input(*host, *fd, self.inode.number)? {
                Wait::Read(bytes) => bytes,
                // An event loop reads until nothing is left.
                Wait::Ready if flags.contains(OFlags::NONBLOCK) => WINDOW_BYTES as u64,
                // Its next read will show how much more it wants.
                Wait::Ready => 1,
            })
        });
        demands.max().unwrap_or(0)
    }

    /// Searches the nest, if that is due. Returns whether it has seen all processes.
    fn search(&mut self, relays: &Relays) -> bool {
        let began = Instant::now();
        if began < self.next_search {
            return false;
        }
        let (used, mut seen) = (thread_time(), BTreeSet::new());
        self.known.clear();
        let is_complete = (0..MAX_LISTINGS).any(|_| {
            let mut new = descendants_of(relays.nest.init_pid());
            new.retain(|(_, host)| seen.insert(*host));
            for (pid, host) in &new {
                for fd in ProcDir::process(*host).numbers("fd").unwrap_or_default() {
                    self.known.extend(self.flags(*host, fd).map(|_| (*pid, *host, fd)));
                }
            }
            new.is_empty()
        });
        self.next_search = began + thread_time().saturating_sub(used) * SEARCH_SHARE;
        is_complete
    }

    /// The flags of a descriptor. `None` if it does not read the object.
    fn flags(&self, host: i32, fd: i32) -> Option<OFlags> {
        let dir = ProcDir::process(host);
        let kind = if self.inode.is_socket { "socket" } else { "pipe" };
        if dir.link(&format!("fd/{fd}")).ok()?.to_str()? != format!("{kind}:[{}]", self.inode.number) {
            return None;
        }
        let info = FdInfo::parse(&dir.text(&format!("fdinfo/{fd}")).ok()?).ok()?;
        Some(OFlags::from_bits_retain(info.flags)).filter(|flags| !flags.contains(OFlags::WRONLY))
    }
}
