//! The thread that moves bytes between a proxy and its origin. It carries out the steps of a [`Pump`].

use super::carrier::{Carried, Step};
use super::proxy::{FlushError, Proxy};
use super::writer_search;
use crate::readers::Readers;
use crate::transfer::{Inspector, WINDOW_BYTES};
use crate::{CHECK_EVERY, RETRY_AFTER, Relays, directions};
use dunlin_cluster::relay::{End, Exchange, Exchanged, Near, Next, Pump, PumpHost, Side, Span, Update, taken};
use dunlin_process::relaying::Relaying;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The pauses between looks for what the kernel does not announce: that a program has read, or waits for input.
const MIN_PAUSE: Duration = Duration::from_micros(50);
pub(crate) const MAX_PAUSE: Duration = Duration::from_millis(20);

/// What the thread does next.
pub(crate) enum Course {
    Step,
    /// It forgets what it knows of the other side.
    Restart,
    Close,
}

/// What the thread knows of the programs that have the near end.
pub(crate) struct Programs {
    pub readers: Readers,
    flushed_at: Instant,
    /// While a flush goes on for output that the kernel does not count: the position at which it gives up.
    flush_limit: Option<u64>,
    /// Whether their output has no reader any more.
    pub is_broken: bool,
}

/// A proxy during a step.
pub(crate) struct Host<'a> {
    pub side: Carried<'a>,
    pub proxy: &'a Proxy,
    pub relays: &'a Relays,
    pub programs: &'a mut Programs,
}

pub(crate) fn start(relays: &Relays, readers: Readers, proxy: Arc<Proxy>) -> io::Result<()> {
    let programs = Programs {
        readers,
        flushed_at: Instant::now(),
        flush_limit: None,
        is_broken: false,
    };
    let (relays, thread) = (relays.me.clone(), std::thread::Builder::new().name("proxy".into()));
    thread.spawn(move || run(&relays, &proxy, programs)).map(drop)
}

fn run(relays: &Weak<Relays>, proxy: &Proxy, mut programs: Programs) {
    let (role, kind) = (proxy.original.role, &*proxy.kind);
    let new_pump = || Pump::new(proxy.id, directions(role), proxy.stream.is_some());
    let (mut pump, mut inspector, mut carrier) = (new_pump(), Inspector::default(), kind.carrier());
    let (mut pause, mut has_failed) = (MIN_PAUSE, false);
    if proxy.is_restored
        && proxy.near.is_socket
        && role.reads()
        && let Some(relays) = relays.upgrade()
    {
        // In this order, because a freeze may set the flag meanwhile.
        proxy.may_have_left.store(false, SeqCst);
        proxy
            .may_have_left
            .fetch_or(!programs.readers.has_program(&relays), SeqCst);
    }
    while let Some(relays) = relays.upgrade() {
        match kind.before_step(&relays, proxy) {
            Course::Step => {}
            Course::Restart => {
                pump = new_pump();
                continue;
            }
            Course::Close => return proxy.close(&relays),
        }
        let turn = proxy.buffers.turn(&proxy.far, proxy.near, &mut inspector);
        let next = turn.and_then(|turn| {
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
            kind.after_step(&mut host, &pump, next).map(|()| next)
        });
        let had_failed = std::mem::replace(&mut has_failed, next.is_err());
        match next.map(|next| kind.schedule(proxy, next, programs.flushed_at)) {
            Ok(Next::Now) => pause = MIN_PAUSE,
            Ok(Next::OnChange) => {
                proxy.watcher.wait(None);
                pause = MIN_PAUSE;
            }
            Ok(Next::Within(time)) => {
                proxy.watcher.wait(time);
                pause = MIN_PAUSE;
            }
            Ok(Next::Soon) => {
                proxy.watcher.wait(pause);
                pause = MAX_PAUSE.min(pause * 2);
            }
            Ok(Next::Never(end)) => return kind.end(&relays, proxy, &pump, end),
            Err(error) => {
                if !had_failed {
                    tracing::info!(inode = proxy.near.number, %error, "a relayed descriptor waits");
                }
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }
}

/// The schedule of a proxy whose close nothing announces. A move closes it soon after a flush.
pub(crate) fn poll_for_close(next: Next, flushed_at: Instant) -> Next {
    match next {
        Next::OnChange if flushed_at.elapsed() < CHECK_EVERY => Next::Soon,
        Next::OnChange => Next::Within(CHECK_EVERY),
        next => next,
    }
}

/// Logs what is lost, and closes the proxy.
pub(crate) fn finish(relays: &Relays, proxy: &Proxy, end: End) {
    match end {
        End::Done => {}
        End::Lost if proxy.kind.outlives_origin() => {}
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
    relays.pass_closes_on(proxy);
    proxy.close(relays);
}

impl PumpHost for Host<'_> {
    fn side(&mut self) -> &mut impl Side {
        &mut self.side
    }

    fn near(&mut self) -> io::Result<Option<Near>> {
        self.proxy.kind.near(self)
    }

    fn written_at_least(&mut self) -> io::Result<u64> {
        self.proxy.kind.written_at_least()
    }

    fn demand(&mut self) -> u64 {
        self.proxy.kind.demand(self)
    }

    fn take_news(&mut self) -> bool {
        self.proxy.has_news.swap(false, SeqCst) || self.side.has_news().unwrap_or(true)
    }

    fn take_update(&mut self) -> Option<Update> {
        let update = lock(&self.proxy.update).take();
        update.inspect(|update| self.before_bytes(&update.input))
    }

    fn ask(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        if !self.proxy.kind.outlives_origin() && self.relays.peers.is_dead(self.proxy.far_node()) {
            return Ok(None);
        }
        let reply = self.exchange(request)?;
        match reply.is_none() && self.proxy.kind.reopen(self, request)? {
            true => Err(io::Error::other("its relay was opened anew")),
            false => Ok(reply),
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
            && (self.side.carrier.has_output_aside(&self.side.step)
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
        self.proxy.kind.retire(self)
    }
}

impl Host<'_> {
    pub fn demand_of_readers(&mut self) -> u64 {
        match self.relays.is_exported(self.proxy.near.number) {
            // Its reader is on a third node, and waits for bytes that only a demand brings here.
            true => WINDOW_BYTES as u64,
            false => self.programs.readers.demand(self.relays),
        }
    }

    fn exchange(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        self.before_bytes(&request.output);
        if !request.output.chunks.is_empty() || request.shutdown.1 {
            self.relays.pass_closes_on(self.proxy);
        }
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
        self.proxy.set_full(is_full);
        if request.is_urgent {
            writer_search::start(self.relays, self.proxy);
        }
        if let Some(reply) = &reply {
            self.programs.is_broken = reply.is_broken;
            if self.side.hear(reply.enclosures.as_ref(), reply.output.delivered)? {
                self.proxy.wake();
            }
            self.before_bytes(&reply.input);
        }
        Ok(reply)
    }

    fn before_bytes(&self, bytes: &Span) {
        if !bytes.chunks.is_empty() {
            self.proxy.kind.before_bytes(self.relays, self.proxy);
        }
    }
}
