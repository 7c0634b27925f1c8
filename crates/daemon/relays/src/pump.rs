//! The thread that moves bytes between a proxy and its origin. It carries out the steps of a [`Pump`].

use super::carriers::{self, Carried, Step, terminal};
use super::loopback::{self, NearEnd};
use super::messages::OpenStream;
use super::proxy::stand_ins::StandIn;
use super::proxy::{FlushError, Proxy};
use super::readers::Readers;
use super::transfer::{Inspector, WINDOW_BYTES};
use super::{CHECK_EVERY, RETRY_AFTER, Relays, directions};
use super::{events, run_pipes};
use dunlin_cluster::relay::{
    Buffer, End, Exchange, Exchanged, Near, Next, Pump, PumpHost, Side, Span, Update, receipt, taken,
};
use dunlin_peers::watcher::readiness;
use dunlin_process::relaying::{Inode, Relaying, Role};
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::unix;
use rustix::event::PollFlags;
use rustix::io::ioctl_fionread;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The pauses between looks for what the kernel does not announce: that a program has read, or waits for input.
const MIN_PAUSE: Duration = Duration::from_micros(50);
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// The same for a change of a terminal's settings.
const SETTINGS_PAUSE: Duration = Duration::from_millis(100);
/// How long the bytes of a socket wait for the terminals of its user.
const TERMINALS_WITHIN: Duration = Duration::from_millis(200);

/// What the thread knows of the programs that have the near end.
struct Programs {
    /// For a unix socket: the diagnosis of its network namespace, see sock_diag(7).
    diagnosis: Option<OwnedFd>,
    connection: Option<NearEnd>,
    readers: Readers,
    flushed_at: Instant,
    /// While a flush goes on for output that the kernel does not count: the position at which it gives up.
    flush_limit: Option<u64>,
    /// Whether their output has no reader any more.
    is_broken: bool,
}

/// A proxy during a step.
struct Host<'a> {
    side: Carried<'a>,
    proxy: &'a Proxy,
    relays: &'a Relays,
    programs: &'a mut Programs,
}

pub(super) fn start(relays: &Relays, proxy: Arc<Proxy>) -> io::Result<()> {
    let programs = Programs {
        diagnosis: proxy
            .original
            .role
            .is_unix()
            .then(|| unix::diagnosis_beside(proxy.far.as_fd()))
            .transpose()?,
        connection: (proxy.original.role == Role::Loopback)
            .then(|| NearEnd::of(&proxy.far))
            .transpose()?,
        readers: proxy
            .fifo
            .map_or(Readers::of(proxy.near), |file| Readers::of_fifo(file, false)),
        flushed_at: Instant::now(),
        flush_limit: None,
        is_broken: false,
    };
    let (relays, thread) = (relays.me.clone(), std::thread::Builder::new().name("proxy".into()));
    thread.spawn(move || run(&relays, &proxy, programs)).map(drop)
}

fn run(relays: &Weak<Relays>, proxy: &Proxy, mut programs: Programs) {
    let role = proxy.original.role;
    let new_pump = || Pump::new(proxy.id, directions(role), proxy.stream.is_some());
    let (mut pump, mut inspector, mut carrier) = (new_pump(), Inspector::default(), carriers::of(role));
    let (mut pause, mut has_failed) = (MIN_PAUSE, false);
    if proxy.is_restored
        && matches!(role, Role::Peer | Role::Packets | Role::Loopback)
        && let Some(relays) = relays.upgrade()
    {
        // In this order, because a freeze may set the flag meanwhile.
        proxy.may_have_left.store(false, SeqCst);
        proxy
            .may_have_left
            .fetch_or(!programs.readers.has_program(&relays), SeqCst);
    }
    while let Some(relays) = relays.upgrade() {
        let is_dead = relays.peers.is_dead(proxy.far_node());
        if (is_dead || !proxy.is_sending.load(SeqCst)) && proxy.is_spread.swap(false, SeqCst) {
            proxy.turn_here(&relays);
            pump = new_pump();
            continue;
        }
        if proxy.stream.is_some() && is_dead {
            if !run_pipes::outlive_origin(&relays, proxy) {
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
            let step = Step {
                turn,
                id: proxy.id,
                node: proxy.far_node(),
                proxy: Some(proxy),
                relays: Some(&relays),
            };
            let mut host = Host {
                side: Carried::begin(step, &mut *carrier)?,
                proxy,
                relays: &relays,
                programs: &mut programs,
            };
            let next = pump.step(&mut host, Duration::from_nanos(monotonic_ns() as u64))?;
            if role == Role::Loopback && pump.is_broken() {
                loopback::pass_reset_on(&proxy.far, &mut host.side, next)?;
            }
            proxy.retire_stand_ins(&relays.nest).map(|_| next)
        });
        let had_failed = std::mem::replace(&mut has_failed, next.is_err());
        // Nothing announces that a move has closed a listener or a datagram socket.
        let closes_silently = matches!(role, Role::Listener | Role::Datagrams);
        let may_close = closes_silently && programs.flushed_at.elapsed() < CHECK_EVERY;
        match next {
            Ok(Next::Now) => pause = MIN_PAUSE,
            // Nothing announces room at an addressee.
            Ok(Next::Soon | Next::OnChange) if proxy.is_sending.load(SeqCst) && proxy.is_unconnected() => {
                if !proxy.watcher.wait(MAX_PAUSE) {
                    proxy.wake();
                }
            }
            Ok(Next::OnChange) if !may_close && !proxy.is_spread.load(SeqCst) => {
                proxy.watcher.wait(
                    closes_silently
                        .then_some(CHECK_EVERY)
                        .or((role == Role::Terminal).then_some(SETTINGS_PAUSE)),
                );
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
        &mut self.side
    }

    fn near(&mut self) -> io::Result<Option<Near>> {
        let (far, mut near) = (&self.proxy.far, Near::default());
        let is_open = match self.proxy.original.role {
            Role::Reader | Role::Watcher | Role::FifoReader => {
                near.unread = ioctl_fionread(far)?;
                !readiness(far)?.contains(PollFlags::ERR)
            }
            Role::Writer | Role::FifoWriter => !readiness(far)?.contains(PollFlags::HUP),
            Role::Terminal => return Ok(terminal::unread(far.as_fd())?.map(|unread| Near { unread, ..near })),
            Role::Peer | Role::Datagrams | Role::Packets => {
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
                return end.look(self.proxy, receipt(&mut self.side)?.delivered, || {
                    readers.are_gone_now(self.relays)
                });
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
            // Its reader is on a third node, and waits for bytes that only a demand brings here.
            _ if self.relays.is_exported(self.proxy.near.number) => WINDOW_BYTES as u64,
            _ => self.programs.readers.demand(self.relays),
        }
    }

    fn take_news(&mut self) -> bool {
        self.proxy.has_news.swap(false, SeqCst) || self.side.has_news().unwrap_or(true)
    }

    fn take_update(&mut self) -> Option<Update> {
        let update = lock(&self.proxy.update).take();
        update.inspect(|update| self.await_terminals(&update.input))
    }

    fn ask(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        let (peers, origin) = (&self.relays.peers, self.proxy.far_node());
        let Some(stream) = self.proxy.stream else {
            return if peers.is_dead(origin) {
                Ok(None)
            } else {
                self.exchange(request)
            };
        };
        if let Some(reply) = self.exchange(request)? {
            return Ok(Some(reply));
        }
        // The origin has rebooted, or has not heard of this relay yet. Only output can go on in the middle.
        let role = self.proxy.original.role;
        let position = self.side.load(Buffer::Send)?;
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
        let mut obstacle = owns_input.then_some(FlushError::OwnsInput);
        // The flush has counted only the first message of the proxy. The others are still there, or on their way.
        if let Some(most) = self.side.carrier.hidden_output()
            && (self.proxy.stand_in(StandIn::has_output).is_some()
                || self.proxy.is_sending.load(SeqCst)
                || !matches!(self.side.waiting(), Ok(0)))
            && !self.programs.is_broken
        {
            // The pump begins another flush for the same ticket.
            if taken(&mut self.side).is_ok_and(|taken| taken < *self.programs.flush_limit.get_or_insert(taken + most)) {
                return;
            }
            obstacle = Some(FlushError::Late);
        }
        self.proxy.end_flush(ticket, obstacle);
        self.programs.flush_limit = None;
        self.programs.flushed_at = Instant::now();
    }

    fn retire(&mut self) -> io::Result<bool> {
        // Other programs can reach the far end by its name.
        if self.proxy.original.role == Role::Datagrams {
            self.side.shut_down(Shutdown::Read)?;
            return Ok(self.programs.is_broken || self.side.waiting()? == 0);
        }
        Ok(self.proxy.near.is_socket
            || matches!(self.proxy.original.role, Role::Listener | Role::Terminal)
            || self.proxy.retire(self.relays.door(self.proxy.fifo).as_deref())?)
    }
}

impl Host<'_> {
    fn exchange(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        self.await_terminals(&request.output);
        let enclosing = self.side.tell()?.map(|it| Exchange {
            enclosures: Some(it),
            ..request.clone()
        });
        let reply = self
            .relays
            .peers
            .ask(self.proxy.far_node(), enclosing.as_ref().unwrap_or(request))
            .map_err(io::Error::other)?;
        let is_full = request.is_urgent && reply.as_ref().is_some_and(|reply| !reply.output.has_room());
        self.proxy.is_full.store(is_full, SeqCst);
        if let Some(reply) = &reply {
            self.programs.is_broken = reply.is_broken;
            if self.side.hear(reply.enclosures.as_ref(), reply.output.delivered)? {
                self.proxy.wake();
            }
            self.await_terminals(&reply.input);
        }
        Ok(reply)
    }

    /// Programs such as tmux(1) tell each other by a socket that their terminal has changed. So it is brought up to date first.
    fn await_terminals(&self, bytes: &Span) {
        let own = self.proxy;
        if own.original.role.is_unix() && !bytes.chunks.is_empty() {
            let is_beside = |it: &Proxy| {
                (it.original.role, it.far_node(), it.near.owner) == (Role::Terminal, own.far_node(), own.near.owner)
            };
            let (terminals, deadline) = (self.relays.proxies(is_beside), Instant::now() + TERMINALS_WITHIN);
            terminals.iter().for_each(|terminal| terminal.wake());
            for terminal in terminals {
                let _ = terminal.await_flush(terminal.begin_flush(), deadline);
            }
        }
    }

    fn near_socket(&self) -> io::Result<Option<Near>> {
        let (far, role) = (self.proxy.far.as_fd(), self.proxy.original.role);
        // A close also frees an unread message, so this comes first.
        let has_message = role != Role::Peer && self.proxy.has_message()?;
        let diagnosis = self.programs.diagnosis.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        match unix::relations(diagnosis.as_fd(), self.proxy.near.number) {
            // The program has connected it anew.
            Ok(found)
                if role == Role::Datagrams
                    && found.peer != Some(Inode::of(far)?.number)
                    && (found.peer.is_some() || lock(&self.proxy.stand_ins).is_none()) =>
            {
                Ok(None)
            }
            Ok(found) => Ok(Some(Near {
                unread: if role == Role::Peer {
                    found.unread.into()
                } else {
                    has_message.into()
                },
                shutdown: (found.shutdown & 1 != 0, found.shutdown & 2 != 0),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}
