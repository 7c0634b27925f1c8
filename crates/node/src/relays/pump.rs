//! The thread that moves bytes between a proxy and its origin. It carries out the steps of a [`Pump`].

use super::buffers::Turn;
use super::loopback::{self, NearEnd};
use super::messages::OpenStream;
use super::proxy::{FlushError, Proxy};
use super::readers::Readers;
use super::transfer::Inspector;
use super::{CHECK_EVERY, RETRY_AFTER, Relays, directions};
use super::{events, streams};
use crate::watcher::readiness;
use dunlin_cluster::relay::{Buffer, End, Exchange, Exchanged, Near, Next, Pump, PumpHost, Side, Update};
use dunlin_process::relaying::Role;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::{in_network, unix};
use rustix::event::PollFlags;
use rustix::io::ioctl_fionread;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The pauses between looks for what the kernel does not announce: that a program has read, or waits for input.
const MIN_PAUSE: Duration = Duration::from_micros(50);
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// What the thread knows of the programs that have the near end.
struct Programs {
    /// For a unix socket: the nest's socket diagnosis, see sock_diag(7).
    diagnosis: Option<OwnedFd>,
    connection: Option<NearEnd>,
    readers: Readers,
    flushed_at: Instant,
}

/// A proxy during a step.
struct Host<'a> {
    turn: Turn<'a>,
    proxy: &'a Proxy,
    relays: &'a Relays,
    programs: &'a mut Programs,
}

pub(super) fn start(relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
    let diagnosis = || {
        let network = std::fs::File::open(ProcDir::process(relays.nest.init_pid()).path("ns/net"))?;
        in_network(network.as_fd(), unix::diagnosis)?
    };
    let programs = Programs {
        diagnosis: (proxy.original.role == Role::Peer).then(diagnosis).transpose()?,
        connection: (proxy.original.role == Role::Loopback)
            .then(|| NearEnd::of(&proxy.far))
            .transpose()?,
        readers: proxy
            .fifo
            .map_or(Readers::of(proxy.near), |file| Readers::of_fifo(file, false)),
        flushed_at: Instant::now(),
    };
    let (relays, thread) = (relays.me.clone(), std::thread::Builder::new().name("proxy".into()));
    thread.spawn(move || run(&relays, &proxy, programs)).map(drop)
}

fn run(relays: &Weak<Relays>, proxy: &Proxy, mut programs: Programs) {
    let role = proxy.original.role;
    let new_pump = || Pump::new(proxy.id, directions(role), proxy.stream.is_some());
    let (mut pump, mut inspector) = (new_pump(), Inspector::default());
    let (mut pause, mut has_failed) = (MIN_PAUSE, false);
    while let Some(relays) = relays.upgrade() {
        let is_dead = relays.peers.is_dead(proxy.far_node());
        if (is_dead || !proxy.is_sending.load(SeqCst)) && proxy.is_spread.swap(false, SeqCst) {
            proxy.turn_here(&relays);
            pump = new_pump();
            continue;
        }
        if proxy.stream.is_some() && is_dead {
            if !streams::outlive_origin(&relays, proxy) {
                return proxy.close(&relays);
            }
            pump = new_pump();
            continue;
        }
        let turn = proxy.buffers.turn(&proxy.far, (proxy.near, role), &mut inspector);
        let next = turn.and_then(|turn| {
            if let Some(local) = proxy.local_watches.get() {
                events::pass_on(local, &proxy.far, &turn.event_mark())?;
            }
            let mut host = Host {
                turn,
                proxy,
                relays: &relays,
                programs: &mut programs,
            };
            let next = pump.step(&mut host, Duration::from_nanos(monotonic_ns() as u64))?;
            if role == Role::Loopback && pump.is_broken() {
                loopback::pass_reset_on(&proxy.far, &mut host.turn, next)?;
            }
            Ok(next)
        });
        let had_failed = std::mem::replace(&mut has_failed, next.is_err());
        // Nothing announces that a move has closed a listener.
        let may_close = role == Role::Listener && programs.flushed_at.elapsed() < CHECK_EVERY;
        match next {
            Ok(Next::Now) => pause = MIN_PAUSE,
            Ok(Next::OnChange) if !may_close && !proxy.is_spread.load(SeqCst) => {
                proxy.watcher.wait((role == Role::Listener).then_some(CHECK_EVERY));
                pause = MIN_PAUSE;
            }
            Ok(Next::Within(time)) => {
                proxy.watcher.wait(time);
                pause = MIN_PAUSE;
            }
            Ok(Next::Soon | Next::OnChange) => {
                proxy.watcher.wait(pause);
                pause = MAX_PAUSE.min(pause * 2);
            }
            Ok(Next::Never(end)) => {
                report_loss(&relays, proxy, end);
                let door = relays
                    .door(proxy.fifo)
                    .inspect(|door| door.is_abandoned.store(pump.leaves_input(), SeqCst));
                proxy.close(&relays);
                return door.iter().for_each(|door| door.wake());
            }
            Err(error) => {
                if !had_failed {
                    tracing::info!(inode = proxy.near.number, %error, "a relayed descriptor waits");
                }
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }
}

fn report_loss(relays: &Relays, proxy: &Proxy, end: End) {
    match end {
        End::Done => {}
        End::Unread if proxy.original.role == Role::Watcher => {}
        End::Lost if proxy.stream.is_some() => {}
        End::Unread => tracing::warn!(
            inode = proxy.near.number,
            "a process has closed a relayed pipe without reading what it had waited for; other readers miss that"
        ),
        End::Lost => tracing::warn!(
            inode = proxy.near.number,
            origin = %relays.peers.name(proxy.original.origin),
            "a relayed pipe or socket has ended with its node; what it held is lost"
        ),
    }
}

impl PumpHost for Host<'_> {
    fn side(&mut self) -> &mut impl Side {
        &mut self.turn
    }

    fn near(&mut self) -> io::Result<Option<Near>> {
        let (far, mut near) = (&self.proxy.far, Near::default());
        let is_open = match self.proxy.original.role {
            Role::Reader | Role::Watcher | Role::FifoReader => {
                near.unread = ioctl_fionread(far)?;
                !readiness(far)?.contains(PollFlags::ERR)
            }
            Role::Writer | Role::FifoWriter => !readiness(far)?.contains(PollFlags::HUP),
            Role::Peer => {
                let Some(found) = self.near_socket()? else {
                    return Ok(None);
                };
                near = found;
                // A socket that is being closed looks shut down, and then empty. It is not found a second time.
                near.shutdown != (true, true) || self.near_socket()?.is_some()
            }
            Role::Loopback => {
                let Programs {
                    connection, readers, ..
                } = self.programs;
                let end = connection.as_mut().ok_or(io::ErrorKind::Unsupported)?;
                return end.look(self.proxy, self.turn.delivered()?, || readers.are_gone_now(self.relays));
            }
            Role::Acceptor | Role::Door => return Err(io::ErrorKind::Unsupported.into()),
            Role::Listener => ProcDir::own()
                .text(&format!("fdinfo/{}", far.as_raw_fd()))?
                .contains("tfd:"),
        };
        Ok(is_open.then_some(near))
    }

    fn written_at_least(&mut self) -> io::Result<u64> {
        self.programs.connection.as_ref().map_or(Ok(0), NearEnd::written)
    }

    fn demand(&mut self) -> u64 {
        match self.proxy.original.role {
            // No process on another node has the instance.
            Role::Watcher => self.programs.readers.has_program(self.relays).into(),
            _ => self.programs.readers.demand(self.relays),
        }
    }

    fn take_news(&mut self) -> bool {
        self.proxy.has_news.swap(false, SeqCst)
    }

    fn take_update(&mut self) -> Option<Update> {
        lock(&self.proxy.update).take()
    }

    fn ask(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        let (peers, origin) = (&self.relays.peers, self.proxy.far_node());
        let ask = || {
            let reply = peers.ask(origin, request).map_err(io::Error::other)?;
            let is_full = request.is_urgent && reply.as_ref().is_some_and(|reply| !reply.output.has_room());
            self.proxy.is_full.store(is_full, SeqCst);
            io::Result::Ok(reply)
        };
        let Some(stream) = self.proxy.stream else {
            return if peers.is_dead(origin) { Ok(None) } else { ask() };
        };
        if let Some(reply) = ask()? {
            return Ok(Some(reply));
        }
        // The origin has rebooted, or has not heard of this relay yet. Only output can go on in the middle.
        let role = self.proxy.original.role;
        let position = self.turn.load(Buffer::Send)?;
        let may_open = role.writes() || (position, request.input.accepted) == (0, 0);
        let request = OpenStream {
            id: request.id,
            stream,
            role,
            position,
        };
        match may_open && peers.ask(origin, &request).map_err(io::Error::other)? {
            true => Err(io::Error::other("its relay was opened anew")),
            false => Ok(None),
        }
    }

    fn set_sending(&mut self, is_sending: bool) {
        self.proxy.is_sending.store(is_sending, SeqCst);
    }

    fn open_ticket(&mut self) -> Option<u64> {
        self.proxy.open_ticket()
    }

    fn end_flush(&mut self, ticket: u64, owns_input: bool) {
        self.proxy
            .end_flush(ticket, owns_input.then_some(FlushError::OwnsInput));
        self.programs.flushed_at = Instant::now();
    }

    fn retire(&mut self) -> io::Result<bool> {
        Ok(self.proxy.near.is_socket
            || self.proxy.original.role == Role::Listener
            || self.proxy.retire(self.relays.door(self.proxy.fifo).as_deref())?)
    }
}

impl Host<'_> {
    fn near_socket(&self) -> io::Result<Option<Near>> {
        let diagnosis = self.programs.diagnosis.as_ref().ok_or(io::ErrorKind::Unsupported)?;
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
