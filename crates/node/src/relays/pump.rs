//! The thread that moves bytes between a proxy and its origin.
//!
//! It has no state that a later daemon needs: the buffers have the positions, and the origin tells the rest again.

use super::messages::{Exchange, Exchanged, Receipt, Span, Supply};
use super::proxy::Proxy;
use super::readers::Readers;
use super::transfer::{self, readiness};
use super::{CHECK_EVERY, Relays};
use dunlin_process::relaying::Role;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::{in_network, unix};
use rustix::event::PollFlags;
use rustix::io::ioctl_fionread;
use rustix::net::{Shutdown, shutdown};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The pauses between looks for what the kernel does not announce: that a program has read, or waits for input.
const MIN_PAUSE: Duration = Duration::from_micros(50);
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// The pause after an exchange has failed.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long a flush waits for a reader to make room, before the original is enlarged.
const URGENT_AFTER: Duration = Duration::from_millis(20);

struct Pump {
    proxy: Arc<Proxy>,
    /// For a unix socket: the nest's socket diagnosis, see sock_diag(7).
    diagnosis: Option<OwnedFd>,
    readers: Readers,
    /// The last reply of the origin.
    origin: Exchanged,
    /// What the origin was last told.
    told: Progress,
    exchanged_at: Instant,
    flush: Option<Flush>,
    flushed_at: Instant,
    has_reported_descriptors: bool,
}

/// The fields of an [`Exchange`] whose change the origin must hear of.
#[derive(Default, Clone, Copy, PartialEq)]
struct Progress {
    input: Receipt,
    read: u64,
    shutdown: (bool, bool),
}

#[derive(Clone, Copy)]
struct Flush {
    ticket: u64,
    /// The position up to which the output must be delivered.
    until: u64,
    since: Instant,
}

/// The state of the programs' end while it is open.
#[derive(Default, Clone, Copy)]
struct Near {
    unread: u64,
    shutdown: (bool, bool),
}

/// When the next step is due.
enum Next {
    Now,
    Soon,
    OnChange,
    Never,
}

pub(super) fn start(relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
    let diagnosis = || {
        let network = std::fs::File::open(ProcDir::process(relays.nest.init_pid()).path("ns/net"))?;
        in_network(network.as_fd(), unix::diagnosis)?
    };
    let pump = Pump {
        diagnosis: (proxy.original.role == Role::Peer).then(diagnosis).transpose()?,
        readers: Readers::of(proxy.near),
        proxy,
        origin: Exchanged::default(),
        told: Progress::default(),
        exchanged_at: Instant::now(),
        flush: None,
        flushed_at: Instant::now(),
        has_reported_descriptors: false,
    };
    let (relays, thread) = (relays.me.clone(), std::thread::Builder::new().name("proxy".into()));
    thread.spawn(move || pump.run(&relays)).map(drop)
}

impl Pump {
    fn run(mut self, relays: &Weak<Relays>) {
        let (mut pause, mut has_failed) = (MIN_PAUSE, false);
        while let Some(relays) = relays.upgrade() {
            let next = self.step(&relays);
            let had_failed = std::mem::replace(&mut has_failed, next.is_err());
            match next {
                Ok(Next::Now) => pause = MIN_PAUSE,
                Ok(Next::Soon) => {
                    self.proxy.watcher.wait(pause);
                    pause = MAX_PAUSE.min(pause * 2);
                }
                Ok(Next::OnChange) => self.proxy.watcher.wait(CHECK_EVERY),
                Ok(Next::Never) => return self.proxy.close(&relays),
                Err(error) => {
                    if !had_failed {
                        tracing::info!(inode = self.proxy.near.number, %error, "a relayed descriptor waits");
                    }
                    // The origin may have carried the request out.
                    self.proxy.has_news.store(true, SeqCst);
                    std::thread::sleep(RETRY_AFTER);
                }
            }
        }
    }

    fn step(&mut self, relays: &Relays) -> io::Result<Next> {
        let proxy = self.proxy.clone();
        let _turn = proxy.buffers.turn()?;
        if self.flush.is_none()
            && let Some(ticket) = proxy.open_ticket()
        {
            let (until, since) = (self.written()?, Instant::now());
            self.flush = Some(Flush { ticket, until, since });
        }
        proxy
            .buffers
            .receive
            .deliver(proxy.far.as_fd(), proxy.near.is_socket, false)?;
        let near = self.near()?;
        let progress = self.progress(near)?;
        let is_starved = near.is_some() && progress.read == progress.input.accepted;
        let request = Exchange {
            id: proxy.id,
            sent_ns: monotonic_ns() as u64,
            output: self.output()?,
            is_urgent: self.flush.is_some_and(|flush| flush.since.elapsed() > URGENT_AFTER),
            // Each shutdown(2) wakes the export, so it is told only once.
            shutdown: match progress.shutdown == self.told.shutdown {
                true => (false, false),
                false => progress.shutdown,
            },
            input: progress.input,
            read: progress.read,
            wanted: match is_starved && self.origin.supply == Supply::OnDemand {
                true => self.readers.demand(relays),
                false => 0,
            },
        };
        let has_news = proxy.has_news.swap(false, SeqCst) || self.exchanged_at.elapsed() > 2 * CHECK_EVERY;
        let has_work = !request.output.chunks.is_empty() || request.wanted > 0 || request.is_urgent;
        let mut has_moved = false;
        if has_news || has_work || progress != self.told {
            let Some(reply) = self.ask(relays, &request)? else {
                tracing::warn!(
                    inode = proxy.near.number,
                    origin = %relays.peers.name(proxy.original.origin),
                    "a relayed pipe or socket has ended with its node; what it held is lost"
                );
                return Ok(Next::Never);
            };
            proxy.buffers.send.acknowledge(reply.output.accepted)?;
            proxy.buffers.receive.accept(&reply.input)?;
            has_moved = reply.output != self.origin.output || !reply.input.chunks.is_empty();
            (self.origin, self.told, self.exchanged_at) = (reply, progress, Instant::now());
        }
        self.conclude(near, has_moved)
    }

    /// `None` if the original is gone.
    fn ask(&self, relays: &Relays, request: &Exchange) -> io::Result<Option<Exchanged>> {
        match self.proxy.original.origin {
            origin if relays.peers.is_dead(origin) => Ok(None),
            origin => relays.peers.ask(origin, request).map_err(io::Error::other),
        }
    }

    /// Ends what is done, now that both sides know the same.
    fn conclude(&mut self, near: Option<Near>, has_moved: bool) -> io::Result<Next> {
        let (proxy, role) = (&self.proxy, self.proxy.original.role);
        let is_sent = self.is_delivered(proxy.buffers.send.taken()?);
        proxy.is_sending.store(!is_sent, SeqCst);
        let owns_input = self.origin.taken > self.told.read;
        // The end waits until all input is read. What a process then has is an ordinary pipe or socket.
        let has_ended = self.origin.supply == Supply::End && !owns_input;
        let is_over = match near {
            None => self.is_delivered(self.written()?) && (role != Role::Writer || proxy.retire()?),
            Some(_) => false,
        };
        let is_useless = match role {
            Role::Reader => has_ended,
            Role::Writer => self.origin.is_broken,
            Role::Peer => has_ended && self.origin.is_broken,
            Role::Listener => false,
        };
        if is_over
            && role == Role::Reader
            && self.origin.taken + ioctl_fionread(&proxy.far)? > self.told.input.delivered
        {
            tracing::warn!(
                inode = proxy.near.number,
                "a process has closed a relayed pipe without reading what it had waited for; other readers miss that"
            );
        }
        if is_over || is_useless {
            return Ok(Next::Never);
        }
        if let Some(near) = near.filter(|_| role == Role::Peer) {
            if has_ended && !near.shutdown.0 {
                shutdown(&proxy.far, Shutdown::Write)?;
            }
            if self.origin.is_broken && !near.shutdown.1 {
                shutdown(&proxy.far, Shutdown::Read)?;
            }
        }
        let is_shutdown_told = near.is_none_or(|near| near.shutdown == self.told.shutdown);
        if let Some(flush) = self
            .flush
            .filter(|flush| self.is_delivered(flush.until) && is_shutdown_told)
        {
            let obstacle = "it is relayed, and the process has not read the bytes that it has waited for";
            proxy.end_flush(flush.ticket, owns_input.then_some(obstacle));
            (self.flush, self.flushed_at) = (None, Instant::now());
            return Ok(Next::Now);
        }
        let awaits_reader = self.told.read < self.told.input.accepted || self.origin.supply == Supply::OnDemand;
        // Nothing announces that a move has closed a listener.
        let may_close = role == Role::Listener && self.flushed_at.elapsed() < CHECK_EVERY;
        Ok(match (has_moved, awaits_reader || may_close || self.flush.is_some()) {
            (true, _) => Next::Now,
            (false, true) => Next::Soon,
            (false, false) => Next::OnChange,
        })
    }

    fn progress(&self, near: Option<Near>) -> io::Result<Progress> {
        let input = self.proxy.buffers.receive.receipt()?;
        let Some(near) = near else {
            return Ok(Progress { input, ..self.told });
        };
        Ok(Progress {
            input,
            read: input.delivered.saturating_sub(near.unread),
            shutdown: (near.shutdown.0, near.shutdown.1 && self.is_delivered(self.written()?)),
        })
    }

    /// The position after the last byte that programs have written.
    fn written(&self) -> io::Result<u64> {
        match self.proxy.original.role.writes() {
            true => Ok(self.proxy.buffers.send.taken()? + ioctl_fionread(&self.proxy.far)?),
            false => Ok(0),
        }
    }

    fn is_delivered(&self, position: u64) -> bool {
        self.origin.is_broken || self.origin.output.delivered >= position
    }

    /// The next bytes for the origin, if it has room.
    fn output(&mut self) -> io::Result<Span> {
        let (proxy, buffer) = (&self.proxy, &self.proxy.buffers.send);
        if self.is_delivered(self.written()?) || !self.origin.output.has_room() {
            return Ok(Span::default());
        }
        if buffer.is_empty()? {
            if proxy.near.is_socket && !self.has_reported_descriptors {
                self.has_reported_descriptors = transfer::report_descriptors(proxy.far.as_fd(), proxy.near.number);
            }
            proxy.is_sending.store(true, SeqCst);
            buffer.take(proxy.far.as_fd(), u64::MAX)?;
        }
        Ok(buffer.content()?.from(self.origin.output.accepted))
    }

    /// `None` if no process has the near end open.
    fn near(&self) -> io::Result<Option<Near>> {
        let (far, mut near) = (&self.proxy.far, Near::default());
        let is_open = match self.proxy.original.role {
            Role::Reader => {
                near.unread = ioctl_fionread(far)?;
                !readiness(far)?.contains(PollFlags::ERR)
            }
            Role::Writer => !readiness(far)?.contains(PollFlags::HUP),
            // A socket that is being closed looks shut down and empty. It is not found a second time.
            Role::Peer => return Ok(self.near_socket()?.zip(self.near_socket()?).map(|(first, _)| first)),
            Role::Listener => ProcDir::own()
                .text(&format!("fdinfo/{}", far.as_raw_fd()))?
                .contains("tfd:"),
        };
        Ok(is_open.then_some(near))
    }

    fn near_socket(&self) -> io::Result<Option<Near>> {
        let diagnosis = self.diagnosis.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        match unix::relations(diagnosis.as_fd(), self.proxy.near.number) {
            Ok(found) => Ok(Some(Near {
                unread: found.unread.into(),
                shutdown: (found.shutdown & 1 != 0, found.shutdown & 2 != 0),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}
