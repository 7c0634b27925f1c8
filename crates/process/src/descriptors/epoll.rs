//! Epoll sets. See epoll_ctl(2) and KCMP_EPOLL_TFD in kcmp(2).
//!
//! An epoll set watches a description, under the number that its descriptor had when it was added. By now, the number
//! may belong to another file. So a process of the move adds each watch itself, with the description installed under
//! the old number for that moment. It must be a process of the move, because a signalfd is watched for the signals of
//! the process that adds it.
//!
//! The kernel checks readiness when a watch is added, so no event is lost. With EPOLLET, an event may be reported
//! twice, which epoll(7) allows. If a watch with EPOLLONESHOT has already fired, we make it fire here and drop the
//! event.

use crate::descriptors::glimpse::Glimpse;
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::hint::Hint;
use dunlin_sys::inspect;
use dunlin_sys::procfs::{ParseError, special};
use rustix::event::epoll;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// One watched description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Watch {
    /// The descriptor's number when it was added.
    pub number: i32,
    /// The [key](crate::descriptors::Description::key) of the watched description.
    pub target: u64,
    /// The events and flags, as in epoll_ctl(2). If a watch with EPOLLONESHOT has fired, no events are left.
    pub events: u32,
    /// The user data that comes with each event.
    pub data: u64,
}

/// All that an epoll set watches.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Watches(pub Vec<Watch>);

impl Kind for Watches {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target() == b"anon_inode:[eventpoll]")
    }

    /// The targets are looked up when all descriptors are known.
    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        Ok(look
            .refuse_sharers()?
            .map_or(Ok(Captured::State(Watches::default())), Err))
    }

    fn recapture(&self, _: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        Ok(Ok(Captured::State(Watches::default())))
    }

    fn refuse_sharing(look: &Look<'_>) -> io::Result<Option<Refusal>> {
        look.refuse_newcomers()
    }

    /// [`watches`](super::watches) fills the set when all descriptions exist.
    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let made = epoll::create(epoll::CreateFlags::CLOEXEC);
        making.during("making an epoll set", made.map_err(Into::into)).map(Ok)
    }

    fn change(&self, _: &Watches, _: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        Ok(true)
    }

    fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
        let found = special::watches(info)?;
        let mut found: Vec<_> = found.iter().map(|w| (w.number, w.events, w.data)).collect();
        let mut wanted: Vec<_> = self.0.iter().map(|w| (w.number, w.events, w.data)).collect();
        found.sort_unstable();
        wanted.sort_unstable();
        Ok(found == wanted)
    }
}

/// What was added to an epoll set here. Each watch has the counter of its target, see
/// [`Common::made`](crate::descriptors::Common::made).
#[derive(Debug, Default)]
pub struct Given {
    pub(super) made: u64,
    pub(super) watches: BTreeMap<Watch, u64>,
}

/// A watch as /proc shows it, without the key of its target.
pub struct SeenWatch {
    /// What the set holds.
    pub watch: Watch,
    /// The inode number of the watched file.
    pub inode: u64,
    /// The position among the watches with the same number.
    pub nth: u32,
}

/// Reads the watches of an epoll descriptor. Their targets are not known yet.
pub fn look(look: &Look<'_>) -> io::Result<Vec<SeenWatch>> {
    let mut nths: BTreeMap<i32, u32> = BTreeMap::new();
    let of = |seen: special::Watch| {
        let nth = nths.entry(seen.number).or_insert(0);
        *nth += 1;
        SeenWatch {
            watch: Watch {
                number: seen.number,
                target: 0,
                events: seen.events,
                data: seen.data,
            },
            inode: seen.inode,
            nth: *nth - 1,
        }
    };
    Ok(special::watches(&look.glimpse.steady)?.into_iter().map(of).collect())
}

/// Whether a descriptor belongs to the target of a watch.
pub fn is_target(look: &Look<'_>, found: &SeenWatch, host: i32, candidate: &Glimpse) -> io::Result<bool> {
    // A socket has only one description, so its inode identifies it.
    let name = candidate.link.as_os_str().as_encoded_bytes();
    if let Some(inode) = name.strip_prefix(b"socket:[").and_then(|rest| rest.strip_suffix(b"]")) {
        return Ok(std::str::from_utf8(inode).is_ok_and(|inode| inode.parse() == Ok(found.inode)));
    }
    let candidate = (host, candidate.number);
    // kcmp(2) holds the candidate while it waits for the lock of the set.
    look.around.halts.give_turn();
    look.around.halts.add(host)?;
    match inspect::is_watched_by(look.host, look.glimpse.number, found.watch.number, found.nth, candidate) {
        Ok(is) => Ok(is),
        // The set or the candidate has changed meanwhile.
        Err(dunlin_sys::Errno(2 | 9)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The obstacle for a watch whose target no process of the move has open.
pub fn unknown(look: &Look<'_>, found: &SeenWatch) -> Refusal {
    let why = format!(
        "it watches a file, added as descriptor {}, that no process of the move has open",
        found.watch.number
    );
    let hint = Hint::TreeOr(
        "move the tree (--tree) if another process of it has the file",
        "EPOLL_CTL_DEL it before closing it",
    );
    let what = look.glimpse.link.display();
    Box::new(crate::obstacle::descriptor(
        look.pid,
        look.glimpse.number,
        what,
        &why,
        hint,
    ))
}
