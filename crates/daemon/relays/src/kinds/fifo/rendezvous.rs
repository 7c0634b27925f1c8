//! A *rendezvous* stands at the origin for the users of a named pipe in one view. Its far end is the pipe's file (O_PATH).
//!
//! The pipe has at most one relay at a time. It brings bytes in if the view has a reader, and otherwise takes them out.
//! A view that has both can have a [spill] too.

use super::origin::{FifoPartner, Leaving, MeetAtFifo};
use super::spill::{self, Spill};
use super::{Fifo, file_of, has_carried_bytes};
use crate::closes::{CloseWatch, Closes};
use crate::messages::CloseRelay;
use crate::openers::Opener;
use crate::opening::Opening;
use crate::readers::Readers;
use crate::relay::Kind;
use crate::relay::carrier::{Carrier, WakeOnly};
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::record::{ProxyRecord, Store};
use crate::{FLUSH_WITHIN, Relays};
use dunlin_peers::timers;
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_process::files::{identify, proc_fd};
use dunlin_sys::holders::{self, Access, Descriptor};
use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::ioctl_fionread;
use std::cell::OnceCell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// The pauses between looks. The kernel announces no open(2) of a pipe that waits.
const MIN_PAUSE: Duration = Duration::from_micros(200);
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// How long a writer that has come just after the last reader's close can go on without SIGPIPE.
const GRACE: Duration = Duration::from_secs(10);
const READERS: usize = 0;
const WRITERS: usize = 1;

/// Whether the pipe has users in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Gone,
    /// A thread may still be on its way into open(2).
    Possible,
    /// One is about to make that call.
    Coming,
    /// The same, and the call will not wait. Without a relay, its first read would find the end of the input.
    Hasty,
    There,
}

#[derive(Default)]
pub(crate) struct FifoRendezvous {
    /// See [`file_of`].
    pub(super) file: OnceLock<Option<(u64, u64)>>,
    /// The threads that may be in an open(2) of the pipe.
    pub(super) openers: Mutex<Vec<Opener>>,
    /// Whether the last readers have closed the pipe before the end of its input.
    pub(super) is_abandoned: AtomicBool,
    /// Whether the pipe may have a user that no search has seen.
    pub(super) has_newcomer: AtomicBool,
    /// Whether a user may have closed the pipe since the last pause.
    has_close: AtomicBool,
    /// The readers in this node's nest and outside it, once a spill of another has asked for them.
    pub(super) waiters: Mutex<Option<[Readers; 2]>>,
}

impl Kind for FifoRendezvous {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::new(WakeOnly)
    }

    fn is_of_file_root(&self) -> bool {
        true
    }

    fn attach(&self, proxy: &Proxy, record: ProxyRecord, _: Vec<OwnedFd>) -> io::Result<()> {
        self.file.get_or_init(|| identify(proc_fd(&proxy.far)));
        *lock(&self.openers) = record.openers;
        self.has_newcomer.store(true, SeqCst);
        Ok(())
    }

    fn save(&self, mut record: ProxyRecord, store: Store<'_>) -> io::Result<()> {
        record.openers = lock(&self.openers).clone();
        store(record, &[])
    }

    fn start(self: Arc<Self>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
        start(self, relays, proxy)
    }

    /// The next opener would take an end that is still open for a partner.
    fn close_export(&self, relays: &Relays, export: Arc<RelayExport>, _: &CloseRelay) {
        export.close_now(relays);
    }
}

/// The thread of a rendezvous.
struct PartnerSearch {
    kind: Arc<FifoRendezvous>,
    proxy: Arc<Proxy>,
    /// The number of the file at the origin.
    file: u64,
    holders: [Readers; 2],
    presence: [Presence; 2],
    relay: Weak<Proxy>,
    spill: Option<Spill>,
    /// Whether the last step has passed bytes to it.
    has_spilled: bool,
    /// Whether the view's last writer has left bytes there, beside a reader.
    has_leftover: bool,
    /// Whether the origin may have the pipe open for reading.
    is_open: bool,
    /// Whether it keeps the bytes of a late writer.
    keeps_bytes: bool,
    closes: OnceCell<Option<CloseWatch>>,
    /// See [`MeetAtFifo::forgets`].
    forgets: bool,
    used_at: Instant,
}

fn start(kind: Arc<FifoRendezvous>, relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
    let Some(fifo @ (_, file)) = file_of(&proxy) else {
        // Its view has ended.
        proxy.close(relays);
        return Ok(());
    };
    let relay = relays.proxies(|it| it.is::<Fifo>() && file_of(it) == Some(fifo)).pop();
    let is_restored = proxy.is_restored;
    let mut search = PartnerSearch {
        kind,
        proxy,
        file,
        holders: [false, true].map(|writes| Readers::of_fifo(fifo, writes)),
        presence: [Presence::Gone; 2],
        relay: relay.as_ref().map(Arc::downgrade).unwrap_or_default(),
        spill: None,
        has_spilled: false,
        has_leftover: false,
        is_open: false,
        // An earlier daemon may have asked for that.
        keeps_bytes: is_restored,
        closes: OnceCell::new(),
        forgets: relay.is_some(),
        used_at: Instant::now(),
    };
    let (relays, mut pause) = (relays.me.clone(), MIN_PAUSE);
    timers::spawn("rendezvous", move || {
        while let Some(relays) = relays.upgrade() {
            let (ticket, before) = (search.proxy.open_ticket(), search.presence);
            match search.step(&relays) {
                Ok(false) if search.close(&relays) => return,
                // The flush includes the end of that relay, and what follows from it.
                Ok(true) if search.has_lost_reader() => {}
                Ok(_) => ticket
                    .into_iter()
                    .for_each(|ticket| search.proxy.end_flush(ticket, None)),
                Err(error) => tracing::debug!(file, %error, "a named pipe waits"),
            }
            if search.presence[READERS] != Presence::Gone {
                let Proxy { far, id, .. } = &*search.proxy;
                search
                    .closes
                    .get_or_init(|| Closes::watch(&relays, far.as_fd(), *id, hear_close));
            }
            let is_quiet = !search.kind.has_close.swap(false, SeqCst) && !std::mem::take(&mut search.has_spilled);
            pause = if is_quiet && search.presence == before {
                MAX_PAUSE.min(pause * 2)
            } else {
                MIN_PAUSE
            };
            search.proxy.watcher.wait(pause);
        }
    })
}

/// A relay sees the close of its reader by itself.
fn hear_close(relays: &Relays, id: u64) {
    let Some(proxy) = relays.proxy(id) else { return };
    let is_relay = |it: &Proxy| it.is::<Fifo>() && file_of(it) == file_of(&proxy);
    if let Some(state) = proxy.kind_as::<FifoRendezvous>()
        && relays.proxies(is_relay).is_empty()
    {
        state.has_close.store(true, SeqCst);
        proxy.watcher.wake();
    }
}

impl PartnerSearch {
    /// Whether the relay brings bytes in, and is about to end for lack of readers.
    fn has_lost_reader(&self) -> bool {
        let is_unused = |it: Arc<Proxy>| readiness(&it.far).is_ok_and(|ready| ready.contains(PollFlags::ERR));
        self.presence[READERS] == Presence::Gone && self.relay.upgrade().is_some_and(is_unused)
    }

    /// Returns whether the rendezvous is still needed.
    fn step(&mut self, relays: &Relays) -> io::Result<bool> {
        // A program that opens the pipe would take the far end of a closed relay for a partner.
        if let Some(ended) = self.relay.upgrade().filter(|it| it.is_closed()) {
            timers::wait_until(FLUSH_WITHIN, MIN_PAUSE, || Arc::strong_count(&ended) == 1);
        }
        let relay = self.relay.upgrade();
        let has_newcomer = self.kind.has_newcomer.swap(false, SeqCst);
        let had_writer = self.presence[WRITERS] != Presence::Gone;
        self.look(relays, has_newcomer);
        // This comes before the search for a partner, which then finds the spill's own writing end.
        if let Err(error) = self.spill(relays, has_newcomer, had_writer) {
            tracing::debug!(file = self.file, %error, "the bytes of a named pipe stay on this node");
        }
        if let Some(relay) = relay {
            // Its far end shows no POLLHUP if the writer has never come.
            if relay.original.role.writes() && self.presence == [Presence::Gone; 2] {
                reopen(&relay.far, OFlags::WRONLY | OFlags::NONBLOCK)?;
            }
            relay.watcher.wake();
            return Ok(true);
        }
        match self.presence {
            _ if relays.peers.is_dead(self.proxy.far_node()) => return Ok(false),
            [Presence::There | Presence::Hasty, _] => self.join(relays, READERS)?,
            [Presence::Coming, _] => _ = self.meet(relays, READERS, None)?,
            [Presence::Gone, Presence::Coming | Presence::Hasty | Presence::There] => self.join(relays, WRITERS)?,
            [Presence::Possible, _] | [_, Presence::Possible] => {}
            [Presence::Gone, Presence::Gone] => {
                let is_early = self.used_at.elapsed() < GRACE;
                return Ok(self.leaving(READERS).is_some()
                    && match self.meet(relays, READERS, None)? {
                        FifoPartner::Kept => true,
                        FifoPartner::Waiting | FifoPartner::Joined(_) => is_early,
                        FifoPartner::Nobody => false,
                    });
            }
        }
        Ok(true)
    }

    /// Keeps a spill while the view has readers and either writers or what they have left, and another node has a reader.
    fn spill(&mut self, relays: &Relays, has_newcomer: bool, had_writer: bool) -> io::Result<()> {
        let had_leftover = std::mem::take(&mut self.has_leftover);
        if self.presence.contains(&Presence::Gone) {
            let is_own = !self.relay.upgrade().is_some_and(|it| has_carried_bytes(&it));
            let stays = had_leftover || had_writer && (self.spill.is_none() || !is_own);
            self.has_leftover = stays && self.presence[READERS] != Presence::Gone && self.content(relays)?.0;
            if !self.has_leftover {
                let released = self.spill.as_mut().map_or(Ok(()), |it| it.release(relays, is_own));
                // Readers at the origin must not see the end of the input before that.
                self.spill.take_if(|_| self.presence[WRITERS] == Presence::Gone);
                return released;
            }
        }
        if self.presence.contains(&Presence::Possible) {
            return Ok(());
        }
        let (has_bytes, is_settled) = self.content(relays)?;
        // A move may have copied these bytes.
        if has_bytes && !is_settled || !has_bytes && !has_newcomer && self.spill.is_none() {
            return Ok(());
        }
        let Some(is_awaited) = spill::other_readers(relays, &self.proxy, self.file, has_bytes)? else {
            self.spill = None;
            return Ok(());
        };
        if self.spill.is_none() {
            self.spill = Spill::open(relays, &self.proxy, self.file)?;
        }
        if let Some(spill) = &mut self.spill {
            spill.keep_content(&self.proxy)?;
            self.has_spilled = is_awaited && spill.take(relays)?;
        }
        Ok(())
    }

    /// Whether the view's pipe has bytes, and whether its reader is a program that is not being moved.
    fn content(&self, relays: &Relays) -> io::Result<(bool, bool)> {
        Ok(match self.holders[READERS].copy_of_reader(relays) {
            Some((reader, is_settled)) => (ioctl_fionread(reader)? > 0, is_settled),
            None => (false, false),
        })
    }

    /// An opener becomes a holder, so the openers are looked at first.
    fn look(&mut self, relays: &Relays, has_newcomer: bool) {
        let mut now = [Presence::Gone; 2];
        lock(&self.kind.openers).retain_mut(|opener| {
            let presence = match std::mem::take(&mut opener.is_held) {
                _ if !opener.may_be_opening() => Presence::Gone,
                _ if opener.waits() => Presence::There,
                true if opener.is_nonblocking() => Presence::Hasty,
                true => Presence::Coming,
                false => Presence::Possible,
            };
            for (known, _) in now
                .iter_mut()
                .zip(opener.access())
                .filter(|(_, has_access)| *has_access)
            {
                *known = presence.max(*known);
            }
            presence != Presence::Gone
        });
        for way in [READERS, WRITERS] {
            let may_hold = has_newcomer || self.presence[way] != Presence::Gone;
            if now[way] < Presence::Coming
                && may_hold
                && self.may_have_user(way)
                && !self.holders[way].are_gone_now(relays)
            {
                now[way] = if self.holders[way].knows_one() {
                    Presence::There
                } else {
                    Presence::Possible
                };
            }
        }
        self.presence = now;
        if now[READERS] != Presence::Gone {
            self.used_at = Instant::now();
        }
    }

    /// `false` if the kernel counts no end in this direction but that of the relay.
    fn may_have_user(&self, way: usize) -> bool {
        let relay = self.relay.upgrade().and_then(|it| Descriptor::own(&it.far));
        let others = holders::count(
            self.proxy.far.as_fd(),
            [Access::Read, Access::Write][way],
            relay.as_slice(),
        );
        others.is_none_or(|it| it.descriptions > 0)
    }

    /// See [`MeetAtFifo::leaving`].
    fn leaving(&self, way: usize) -> Option<Leaving> {
        let has_left = self.presence[READERS] == Presence::Gone;
        let may_have_bytes = self.keeps_bytes || self.is_open && !self.kind.is_abandoned.load(SeqCst);
        (has_left && may_have_bytes).then(|| match way == READERS && self.used_at.elapsed() < GRACE {
            true => Leaving::AfterWriter,
            false => Leaving::Now,
        })
    }

    fn meet(&mut self, relays: &Relays, way: usize, relay: Option<u64>) -> io::Result<FifoPartner> {
        let request = MeetAtFifo {
            door: self.proxy.id,
            file: self.file,
            user: self.proxy.near.owner,
            writes: way == WRITERS,
            forgets: self.forgets,
            relay,
            leaving: self.leaving(way),
        };
        let partner = relays
            .peers
            .ask(self.proxy.far_node(), &request)
            .map_err(io::Error::other)?;
        (self.is_open, self.forgets) = (way == READERS, false);
        self.keeps_bytes = partner == FifoPartner::Kept;
        Ok(partner)
    }

    /// Starts a relay if the origin has a partner. Its far end lets the open(2) of the programs return.
    fn join(&mut self, relays: &Relays, way: usize) -> io::Result<()> {
        let mut opening = Opening::new(relays, self.proxy.near);
        if let FifoPartner::Joined(original) = self.meet(relays, way, Some(opening.id))? {
            opening.original = Some(original);
            let _reader =
                (self.presence[READERS] == Presence::Hasty).then(|| reopen(&self.proxy.far, OFlags::NONBLOCK));
            let far = reopen(
                &self.proxy.far,
                [OFlags::WRONLY, OFlags::RDONLY][way] | OFlags::NONBLOCK,
            )?;
            let relay = opening.proxy(self.proxy.near, far)?;
            relay.writers.add(self.proxy.writers.all());
            (self.relay, self.forgets) = (Arc::downgrade(&relay), true);
            relays.add(relay)?;
        }
        Ok(())
    }

    /// Returns `false` if a new user has come.
    fn close(&self, relays: &Relays) -> bool {
        let turn = relays.openings.turn((self.proxy.far_node(), self.file));
        let is_unused = turn.is_ok() && !self.kind.has_newcomer.load(SeqCst);
        if is_unused {
            self.proxy.close(relays);
        }
        is_unused
    }
}
