//! Hands what the clients of a volume hold from one server to the next. All numbers stay, so the clients notice nothing.

use super::positions::Unlisted;
use super::table::{Holds, InodeEntry, Records, stat_of};
use super::{Server, Session, link_of, locks};
use dunlin_files::local::Inode;
use dunlin_files::wire::{Locker, RangeLock};
use dunlin_proto::ids::Slot;
use dunlin_sys::holders;
use dunlin_sys::mutex::lock;
use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a reply may still be on its way to a client.
const SENT_WITHIN: Duration = Duration::from_secs(1);
/// The most names in one [`SessionState::Unlisted`].
const NAMES_AT_ONCE: usize = 4096;

/// One thing that a server keeps. Each comes after those that it names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)] // the fields are those of the server's table
pub enum SessionState {
    /// A client.
    Session { node: Slot, client: u64, holder: u64 },
    /// The last request of a lane. Its client may not have got the reply.
    Lane {
        node: Slot,
        lane: u32,
        number: u64,
        #[serde(with = "dunlin_proto::bytes")]
        reply: Vec<u8>,
    },
    /// The selected file is a node.
    Node {
        number: u64,
        holds: Holds,
        /// The holders that hear of its growth.
        #[serde(default)]
        mappers: Vec<u64>,
    },
    /// It has an opening.
    Opening {
        number: u64,
        node: u64,
        flags: u32,
        holds: Holds,
    },
    /// A process has record locks of it.
    Records {
        of: (u64, u64, u64),
        flags: u32,
        pid: Option<i32>,
    },
    /// A lock of an opening.
    Lock {
        opening: u64,
        locker: Locker,
        lock: RangeLock,
    },
    /// A record lock.
    Record { of: (u64, u64, u64), lock: RangeLock },
    /// A client may map the selected file for writing.
    Claim { holder: u64, node: u64 },
    /// It has pages of the selected file.
    Permit { holder: u64, node: u64, writes: bool },
    /// An opening of a directory has these names yet to list, among others, from this offset on.
    Unlisted { opening: u64, offset: u64, names: Vec<u64> },
    /// A client has a copy of the offset of an opening, and has been told of no later round than this one.
    Offset {
        holder: u64,
        opening: u64,
        offset: u64,
        round: u64,
    },
}

/// The number of a [`SessionState::Node`] or a [`SessionState::Opening`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum HeldFile {
    Node(u64),
    Opening(u64),
}

/// Such a state with its open file. To inherit it takes no system call.
pub(crate) enum Staged {
    Node(u64, InodeEntry, Holds, Vec<u64>),
    Opening(u64, u64, OwnedFd, Holds),
}

impl Staged {
    /// `selected` is opened with O_PATH.
    pub fn new(holding: SessionState, selected: &OwnedFd) -> Result<Staged> {
        match holding {
            SessionState::Node { number, holds, mappers } => {
                let own = fs::open(link_of(selected), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
                Ok(Staged::Node(number, InodeEntry::of(own)?.0, holds, mappers))
            }
            SessionState::Opening {
                number,
                node,
                flags,
                holds,
            } => Ok(Staged::Opening(number, node, open(selected, flags)?, holds)),
            _ => Err(Errno::INVAL),
        }
    }
}

fn open(selected: &OwnedFd, flags: u32) -> Result<OwnedFd> {
    let kept = OFlags::ACCMODE | OFlags::APPEND | OFlags::SYNC | OFlags::NOATIME;
    match FileType::from_raw_mode(stat_of(selected)?.stx_mode.into()) {
        FileType::RegularFile | FileType::Directory => {
            let how = OFlags::from_bits_retain(flags) & kept | OFlags::NONBLOCK | OFlags::CLOEXEC;
            fs::open(link_of(selected), how, Mode::empty())
        }
        _ => Err(Errno::NXIO),
    }
}

impl Server {
    /// The sessions with their lanes. The calls must be held.
    pub fn clients(&self) -> Result<Vec<SessionState>> {
        let (sessions, deadline) = (lock(&self.sessions).clone(), Instant::now() + SENT_WITHIN);
        let mut all = Vec::new();
        for (&node, session) in &sessions {
            let (client, holder) = (session.client, session.holder);
            all.push(SessionState::Session { node, client, holder });
            for (lane, last) in (0..).zip(&session.lanes) {
                let (number, reply) = loop {
                    match last.try_lock() {
                        Ok(last) => break last.clone(),
                        Err(_) if Instant::now() > deadline => return Err(Errno::TIMEDOUT),
                        Err(_) => std::thread::sleep(SENT_WITHIN / 1000),
                    }
                };
                all.extend((number > 0).then_some(SessionState::Lane {
                    node,
                    lane,
                    number,
                    reply,
                }));
            }
        }
        Ok(all)
    }

    /// The nodes and the openings, each with the file that must be selected for it.
    pub fn held_files(&self) -> Result<Vec<(HeldFile, (Inode, SessionState))>> {
        let mut all = Vec::new();
        for (number, node, holds) in self.table.all_nodes() {
            let mappers = self.oplocks.mappers(node.key.inode(), number);
            let state = SessionState::Node { number, holds, mappers };
            all.push((HeldFile::Node(number), (node.key.inode(), state)));
        }
        for (number, opening, holds) in self.table.all_openings() {
            let (flags, node) = (fs::fcntl_getfl(&opening.file)?.bits(), opening.node);
            let state = SessionState::Opening {
                number,
                node,
                flags,
                holds,
            };
            all.push((HeldFile::Opening(number), (opening.inode()?, state)));
        }
        Ok(all)
    }

    /// The same for the locks, the oplocks and the shared offsets. The calls must be held.
    pub fn held_locks(&self) -> Result<Vec<(Option<Inode>, SessionState)>> {
        let (sessions, mut all) = (lock(&self.sessions).clone(), Vec::new());
        let about = |file: &OwnedFd| Result::Ok((Some(Inode::of(&stat_of(file)?)), fs::fcntl_getfl(file)?.bits()));
        for (number, opening) in self.table.lockers() {
            if let Some(rest) = &*lock(&opening.unlisted) {
                let (opening, offset, names) = (number, rest.offset, Vec::from_iter(rest.names.iter().copied()));
                let parts = names.chunks(NAMES_AT_ONCE).chain([&[][..]]).map(<[u64]>::to_vec);
                all.extend(parts.map(|names| (None, SessionState::Unlisted { opening, offset, names })));
            }
            let each = locks::all_of(&opening.file)?.into_iter();
            all.extend(each.map(|(locker, lock)| {
                (
                    None,
                    SessionState::Lock {
                        opening: number,
                        locker,
                        lock,
                    },
                )
            }));
        }
        for (
            of,
            Records {
                file: description, pid, ..
            },
        ) in self.table.all_records()
        {
            let (file, flags) = about(&description)?;
            all.push((file, SessionState::Records { of, flags, pid }));
            let each = locks::all_of(&description)?.into_iter();
            all.extend(each.map(|(_, lock)| (None, SessionState::Record { of, lock })));
        }
        for holder in sessions.values().map(|it| it.holder) {
            let file = |node| self.table.any_node(node).map(|it| Some(it.key.inode()));
            for node in self.oplocks.lockouts.nodes_of(holder) {
                all.push((file(node)?, SessionState::Claim { holder, node }));
            }
            for (node, writes) in self.oplocks.nodes_of(holder) {
                all.push((file(node)?, SessionState::Permit { holder, node, writes }));
            }
        }
        all.extend(self.offsets.holdings(&self.table).into_iter().map(|it| (None, it)));
        Ok(all)
    }

    /// Whether a process of this node has the description of an opening too.
    pub fn is_used_natively(&self, opening: u64) -> bool {
        let opening = self.table.opening(opening);
        opening.is_ok_and(|opening| holders::references(opening.file.as_fd()) != Some(1))
    }

    pub fn inherit_staged(&self, staged: Staged) -> Result<()> {
        match staged {
            Staged::Node(number, entry, holds, mappers) => {
                let inode = entry.key.inode();
                self.table.inherit_node(number, entry, holds)?;
                for holder in mappers.into_iter().filter(|it| self.table.has_holder(*it)) {
                    self.oplocks.send_sizes(inode, (holder, number));
                    self.oplocks
                        .watch(&self.table, (holder, number), &self.table.any_node(number)?.file)?;
                }
                Ok(())
            }
            Staged::Opening(number, node, file, holds) => self.table.inherit_opening(number, node, file, holds),
        }
    }

    /// Takes a holding of the last server. `selected` is opened with O_PATH.
    pub fn inherit(&self, holding: SessionState, selected: Result<&OwnedFd>) -> Result<()> {
        let open = |flags| open(selected?, flags);
        match holding {
            SessionState::Session { node, client, holder } => {
                self.table.inherit_holder(holder);
                lock(&self.sessions).insert(node, Session::new(client, holder));
            }
            SessionState::Lane {
                node,
                lane,
                number,
                reply,
            } => {
                let session = lock(&self.sessions).get(&node).cloned().ok_or(Errno::INVAL)?;
                *lock(session.lanes.get(lane as usize).ok_or(Errno::INVAL)?) = (number, reply);
            }
            SessionState::Node { .. } | SessionState::Opening { .. } => {
                self.inherit_staged(Staged::new(holding, selected?)?)?
            }
            SessionState::Records { of, flags, pid } => {
                self.table.set_records(of, Arc::new(open(flags)?), pid);
                self.table.mark_records(of, of.1);
            }
            SessionState::Lock { opening, locker, lock } => {
                let opening = self.table.opening(opening)?;
                opening.may_have_locks.store(true, Ordering::Relaxed);
                opening.was_locked.store(true, Ordering::Relaxed);
                match locker {
                    Locker::Whole => locks::set_whole(&opening.file, lock)?,
                    Locker::Description | Locker::Process(_) => locks::set(&opening.file, lock)?,
                }
            }
            SessionState::Unlisted { opening, offset, names } => {
                let opening = self.table.opening(opening)?;
                opening.may_have_locks.store(true, Ordering::Relaxed);
                let (mut rest, none) = (lock(&opening.unlisted), Default::default());
                rest.get_or_insert(Unlisted { offset, names: none }).names.extend(names);
            }
            SessionState::Offset {
                holder,
                opening,
                offset,
                round,
            } => self.offsets.inherit(&self.table, (holder, opening), offset, round)?,
            SessionState::Record { of, lock } => locks::set(&*self.table.records(of).ok_or(Errno::INVAL)?, lock)?,
            SessionState::Claim { holder, node } => {
                self.oplocks.lockouts.join(&self.table, (holder, node), &open(0)?)?
            }
            SessionState::Permit { holder, node, writes } => {
                self.oplocks.take(&self.table, (holder, node), &open(0)?, writes)?
            }
        }
        Ok(())
    }
}
