//! Carries calls to a server, exactly once.
//!
//! A call takes a *lane* and a connection. If the connection breaks, the call is sent again on another one, and the server
//! repeats the reply that it has kept for the lane. A call waits until the server answers, or its node is called dead.
//! The next owner of a volume has the replies of the last one.

use crate::daemon::Daemon;
use crate::outlet::Outlet;
use crate::volumes::Volume;
use dunlin_files::control::{FileSet, Wish};
use dunlin_files::wire::{FileAnswer, FileCall, FileReply, FileRequest, Greeting, MAX_FRAME, MAX_LANES, Stamp};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::rights::Rights;
use dunlin_transport::Channel;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::{Errno, Result};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// How often a call that waits looks at its caller and at the server's node.
const TICK: Duration = Duration::from_millis(100);
/// How long the server may pause within a frame.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long the connection for changes may take before it is asked for again. No caller waits for it.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// How many unused connections are kept. The kernel closes the files of an ended process all at once.
const MAX_IDLE: usize = 24;

/// Where the server is.
#[derive(Clone)]
pub(crate) enum Route {
    /// The daemon has not told it yet.
    Unknown,
    To(Slot),
    /// In this process.
    Here(Arc<Volume>),
}

impl Route {
    fn node(&self) -> Option<Slot> {
        match self {
            Route::Unknown => None,
            Route::To(node) => Some(*node),
            Route::Here(volume) => Some(volume.own),
        }
    }
}

pub(crate) struct Lanes {
    set: FileSet,
    daemon: Arc<Daemon>,
    pool: Mutex<Pool>,
    changed: Condvar,
    outlet: Outlet,
}

struct Pool {
    route: Route,
    /// Becomes readable when a volume leaves the node of that route, which may then never answer.
    rerouted: Option<Arc<OwnedFd>>,
    /// For new connections. Its number changes when the server's node dies.
    greeting: Greeting,
    is_dead: bool,
    idle: Vec<Channel>,
    /// Whether the next new connection is for changes.
    wants_follower: bool,
    /// That connection, and when it was greeted.
    follower: Vec<(Channel, Instant)>,
    /// The unused lanes, each with the number of its last request.
    free: Vec<(u32, u64)>,
}

/// The number of the client, and the node of the server.
type Ends = (u64, Option<Slot>);

impl Pool {
    fn ends(&self) -> Ends {
        (self.greeting.client, self.route.node())
    }
}

/// Called while a call waits. Returns whether a call that was not sent yet is to be dropped.
type Waiting<'a> = &'a mut dyn FnMut() -> bool;

impl Lanes {
    pub(super) fn new(set: FileSet, daemon: Arc<Daemon>) -> Lanes {
        let pool = Pool {
            route: match set {
                FileSet::Root(node) => Route::To(node),
                FileSet::Volume(_) => Route::Unknown,
            },
            rerouted: None,
            greeting: Greeting {
                client: dunlin_sys::random(),
                pins: Vec::new(),
                follows: false,
            },
            is_dead: false,
            idle: Vec::new(),
            wants_follower: false,
            follower: Vec::new(),
            free: (0..MAX_LANES).rev().map(|lane| (lane, 0)).collect(),
        };
        let (pool, changed) = (Mutex::new(pool), Condvar::new());
        Lanes {
            set,
            daemon,
            pool,
            changed,
            outlet: Outlet::default(),
        }
    }

    /// Takes a new connection to the server.
    pub fn add(&self, node: Slot, mut channel: Channel) -> io::Result<()> {
        let (mut pool, now) = (lock(&self.pool), Instant::now());
        let greeting = Greeting {
            follows: std::mem::take(&mut pool.wants_follower),
            ..pool.greeting.clone()
        };
        drop(pool);
        channel.set_read_timeout(Some(PATIENCE))?;
        channel.set_write_timeout(Some(PATIENCE))?;
        frame::write(&mut channel, &greeting)?;
        channel.flush()?;
        if greeting.follows {
            lock(&self.pool).follower = vec![(channel, now)];
            self.changed.notify_all();
        } else {
            self.put((greeting.client, Some(node)), channel);
        }
        Ok(())
    }

    /// Waits for a connection on which the server sends changes. Returns it with a time before its greeting, or `None`
    /// if the server's node is dead.
    pub(super) fn connect_follower(&self) -> Option<(Channel, Instant)> {
        let (client, mut asked) = (lock(&self.pool).greeting.client, None::<Instant>);
        let mut wish = || {
            if asked.is_none_or(|at| at.elapsed() > ASK_AGAIN_AFTER) {
                asked = Some(Instant::now());
                lock(&self.pool).wants_follower = true;
                self.wish_connection();
            }
            Ok(())
        };
        let follower = self.take((client, &|_| true), |pool| &mut pool.follower, &mut wish);
        lock(&self.pool).wants_follower = false;
        follower.ok()
    }

    pub(super) fn add_pin(&self, path: &[u8]) {
        let pins = &mut lock(&self.pool).greeting.pins;
        if !pins.iter().any(|known| known == path) {
            pins.push(path.to_vec());
        }
    }

    pub(super) fn remove_pin(&self, path: &[u8]) {
        lock(&self.pool).greeting.pins.retain(|known| known != path);
    }

    pub fn set_route(&self, route: Route) {
        let mut pool = lock(&self.pool);
        if pool.route.node() != route.node() {
            let next = matches!(route, Route::To(_)).then(|| eventfd(0, EventfdFlags::CLOEXEC).ok());
            if let Some(bell) = std::mem::replace(&mut pool.rerouted, next.flatten().map(Arc::new)) {
                let _ = rustix::io::write(bell, &1u64.to_ne_bytes());
            }
            pool.route = route;
            pool.idle.clear();
            self.changed.notify_all();
        }
    }

    /// The volume, if this node is its owner.
    pub(super) fn own_volume(&self) -> Option<Arc<Volume>> {
        match &lock(&self.pool).route {
            Route::Here(volume) => Some(volume.clone()),
            Route::Unknown | Route::To(_) => None,
        }
    }

    fn wish_connection(&self) {
        if let Route::To(node) = lock(&self.pool).route {
            self.daemon.wish(Wish::Connection(node, self.set));
        }
    }

    /// While the server's node is dead, all calls fail with EIO. What was open there stays lost.
    pub fn set_dead(&self, is_dead: bool) {
        let mut pool = lock(&self.pool);
        if is_dead && !pool.is_dead {
            pool.greeting.client = dunlin_sys::random();
            pool.idle.clear();
        }
        pool.is_dead = is_dead;
        self.changed.notify_all();
    }

    pub(super) fn ask(&self, rights: Option<Rights>, call: FileCall, waiting: Waiting<'_>) -> Result<FileAnswer> {
        self.ask_knowing(None, rights, call, waiting)
    }

    /// See [`FileRequest::known`].
    pub(super) fn ask_knowing(
        &self,
        known: Option<Stamp>,
        rights: Option<Rights>,
        call: FileCall,
        waiting: Waiting<'_>,
    ) -> Result<FileAnswer> {
        let mut answer = self.ask_once(known, rights.clone(), call, waiting)?;
        while let FileAnswer::Deferred(call) = answer {
            if waiting() {
                return Err(Errno::INTR);
            }
            answer = self.ask_once(known, rights.clone(), *call, waiting)?;
        }
        Ok(answer)
    }

    fn ask_once(
        &self,
        known: Option<Stamp>,
        rights: Option<Rights>,
        call: FileCall,
        waiting: Waiting<'_>,
    ) -> Result<FileAnswer> {
        if !matches!(
            call,
            FileCall::Write { .. } | FileCall::Patch { .. } | FileCall::SetExtended { .. }
        ) {
            tracing::trace!(?call);
        }
        let client = lock(&self.pool).greeting.client;
        let (lane, last) = self.take((client, &|_| true), |pool| &mut pool.free, &mut || match waiting() {
            true => Err(Errno::INTR),
            false => Ok(()),
        })?;
        let number = last + 1;
        let reply = self.deliver(
            client,
            FileRequest {
                lane,
                number,
                rights,
                known,
                call,
            },
            waiting,
        );
        self.give_back(&mut lock(&self.pool).free, (lane, number));
        // An error number that the kernel does not accept would leave the caller without an answer.
        reply?.map_err(|number| {
            if (1..512).contains(&number) {
                Errno::from_raw_os_error(number)
            } else {
                Errno::IO
            }
        })
    }

    fn deliver(&self, client: u64, request: FileRequest, waiting: Waiting<'_>) -> Result<FileReply> {
        let (mut request, mut was_sent) = (Some(request), false);
        loop {
            let pool = lock(&self.pool);
            let (route, rerouted) = (pool.route.clone(), pool.rerouted.clone());
            drop(pool);
            if let Route::Here(volume) = &route {
                let greeting = Some(lock(&self.pool).greeting.clone())
                    .filter(|it| it.client == client)
                    .ok_or(Errno::IO)?;
                match volume
                    .server(TICK / 20)
                    .and_then(|it| it.answer_here((volume.own, &greeting), &mut request, TICK))
                {
                    Err(Errno::AGAIN) if waiting() && !was_sent => return Err(Errno::INTR),
                    Err(Errno::AGAIN) => continue,
                    answered => return answered,
                }
            }
            let bytes =
                frame::encode_within(request.as_ref().ok_or(Errno::IO)?, MAX_FRAME).map_err(|_| Errno::TOOBIG)?;
            let (mut is_first, node) = (true, route.node());
            let taken = self.take((client, &|now| now.node() == node), |pool| &mut pool.idle, &mut || {
                if !std::mem::take(&mut is_first) && waiting() && !was_sent {
                    return Err(Errno::INTR);
                }
                self.wish_connection();
                Ok(())
            });
            let mut channel = match taken {
                Err(Errno::AGAIN) => continue,
                taken => taken?,
            };
            was_sent = true;
            match self.exchange((client, node), rerouted.as_deref(), &mut channel, &bytes, waiting) {
                Ok(reply) => {
                    self.put((client, node), channel);
                    return Ok(reply);
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(Errno::IO),
                Err(error) => tracing::debug!(set = ?self.set, %error, "a call is sent again"),
            }
        }
    }

    fn exchange(
        &self,
        ends: Ends,
        rerouted: Option<&OwnedFd>,
        channel: &mut Channel,
        request: &[u8],
        waiting: Waiting<'_>,
    ) -> io::Result<FileReply> {
        self.outlet.send(channel, request)?;
        loop {
            let bell = rerouted.map(|it| PollFd::new(it, PollFlags::IN));
            let mut fds = Vec::from_iter([PollFd::new(&*channel, PollFlags::IN)].into_iter().chain(bell));
            let ready = rustix::io::retry_on_intr(|| poll(&mut fds, Timespec::try_from(TICK).ok().as_ref()))?;
            if !fds[0].revents().is_empty() {
                break;
            }
            waiting();
            if ready > 0 || lock(&self.pool).ends() != ends {
                return Err(io::ErrorKind::HostUnreachable.into());
            }
        }
        frame::read_within(channel, MAX_FRAME)
    }

    /// Takes a lane or a connection. If there is none, `lacks` is called at once, and after each [`TICK`]. EAGAIN if the route
    /// does not `fit` any more.
    fn take<T>(
        &self,
        (client, fits): (u64, &dyn Fn(&Route) -> bool),
        list: fn(&mut Pool) -> &mut Vec<T>,
        lacks: &mut dyn FnMut() -> Result<()>,
    ) -> Result<T> {
        let mut patience = Duration::ZERO;
        loop {
            let is_lost = |pool: &Pool| pool.is_dead || pool.greeting.client != client;
            let is_early = |pool: &mut Pool| !is_lost(pool) && fits(&pool.route) && list(pool).is_empty();
            let (mut pool, _) = self
                .changed
                .wait_timeout_while(lock(&self.pool), patience, is_early)
                .ignore_poison();
            if is_lost(&pool) {
                return Err(Errno::IO);
            }
            if !fits(&pool.route) {
                return Err(Errno::AGAIN);
            }
            if let Some(taken) = list(&mut pool).pop() {
                return Ok(taken);
            }
            drop(pool);
            lacks()?;
            patience = TICK;
        }
    }

    fn put(&self, ends: Ends, channel: Channel) {
        let mut pool = lock(&self.pool);
        if pool.ends() == ends && pool.idle.len() < MAX_IDLE {
            self.give_back(&mut pool.idle, channel);
        }
    }

    /// Only an empty list has waiters.
    fn give_back<T>(&self, list: &mut Vec<T>, item: T) {
        list.push(item);
        if list.len() == 1 {
            self.changed.notify_all();
        }
    }
}
