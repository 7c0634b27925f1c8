//! Starts the file service, and connects it with those of other nodes.
//!
//! The services talk to each other directly, so that programs go on while a daemon is away. The daemons exchange the
//! services' keys and a *ticket*. The calling daemon then opens a TCP connection that begins with the ticket, and both
//! daemons hand it to their services, which encrypt it.

use super::{FileRoots, sleepers};
use dunlin_files::control::{FileSet, Fulfilled, Order, ServiceIdentity, Traffic, Wish};
use dunlin_files::link::{Link, WaitingCall};
use dunlin_files::mount::Mounted;
use dunlin_files::wire::VERSION;
use dunlin_peers::failure::{failure, log};
use dunlin_peers::timers::{self, Timer, Trigger};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::NodeKey;
use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The first byte of a connection with a ticket. That of TLS is 22.
const MARK: u8 = b'F';
/// How long a ticket is valid, and how long its connection may take.
const TICKET_LASTS: Duration = Duration::from_secs(3);
const MAX_TICKETS: usize = 4096;
/// How many threads may work on equal wishes.
const AT_ONCE: usize = 4;
/// How long the changes of other nodes gather in the service, so that a busy writer costs few orders.
const TRACES_GATHER: Duration = Duration::from_millis(50);
/// The pause before each try to replace a service that has ended, and for how long that is tried.
const REPLACE_AFTER: Duration = Duration::from_millis(200);
const REPLACE_WITHIN: Duration = Duration::from_secs(30);

/// Announces a connection of the caller's file service. The reply has the key of the called one, and the ticket.
#[derive(Debug, Serialize, Deserialize)]
struct OpenFiles {
    service: ServiceIdentity,
    traffic: Traffic,
}

request!(OpenFiles, "open-files", (NodeKey, Ticket));

pub(crate) type Ticket = [u64; 2];
/// Takes the connection that begins with a ticket.
type Taker = Box<dyn FnOnce(TcpStream) -> io::Result<()> + Send>;

/// What the daemon knows of its file service.
pub(super) struct Service {
    exe: PathBuf,
    /// `None` while there is no service.
    identity: Mutex<Option<ServiceIdentity>>,
    tickets: Mutex<HashMap<Ticket, (Taker, Instant)>>,
    /// The wishes on which a thread works.
    under_way: Mutex<Vec<Wish>>,
    /// Held while the service is told who lives, so that it does not get an older list last.
    telling: Mutex<()>,
    /// Held while its traces are on their way to init.
    pub(super) passing: Mutex<()>,
    volume_news: Trigger,
}

impl Service {
    pub fn new(exe: &Path) -> Service {
        Service {
            exe: exe.into(),
            identity: Mutex::default(),
            tickets: Mutex::default(),
            under_way: Mutex::default(),
            telling: Mutex::default(),
            passing: Mutex::default(),
            volume_news: Trigger::default(),
        }
    }
}

impl FileRoots {
    /// The program that starts the services.
    pub(crate) fn exe(&self) -> &Path {
        &self.service.exe
    }

    /// Starts the service if there is none.
    pub(crate) fn service(self: &Arc<Self>) -> io::Result<ServiceIdentity> {
        let mut known = lock(&self.service.identity);
        if let Some(identity) = *known {
            return Ok(identity);
        }
        let (state_dir, nest) = (&self.config.state_dir, &self.nest);
        let link = Link::connect(state_dir).or_else(|_| {
            dunlin_files::service::start(&self.service.exe, state_dir, nest.cgroup(), nest.root(), nest.init())?;
            Link::connect(state_dir)
        });
        let (identity, wishes) = link?.listen()?;
        check_version(identity)?;
        self.peers.barrier.arm(state_dir)?;
        let (weak, recalls) = (Arc::downgrade(self), self.follow_recalls()?);
        timers::spawn("wishes", move || {
            for (wish, line) in wishes {
                let Some(this) = weak.upgrade() else { return };
                if wish == Wish::MountPoints {
                    line.into_iter()
                        .for_each(|it| super::mount_points::keep_points_for(this.clone(), it));
                    continue;
                }
                if let Wish::Devices(node, is_new_generation) = wish {
                    super::devices::update_for(this, node, is_new_generation, line);
                    continue;
                }
                match (line.map(WaitingCall::on), this.socket_calls.get()) {
                    (Some(Ok(call)), Some(take)) => take(call),
                    _ if wish == Wish::Recalls => recalls.fire(),
                    _ => this.begin(wish),
                }
            }
            if let Some(this) = weak.upgrade() {
                tracing::error!(
                    "the file service has ended: programs here have lost the files of other nodes, and the other way round"
                );
                this.peers.barrier.disarm();
                *lock(&this.service.identity) = None;
                this.replace_service();
            }
        })?;
        *known = Some(identity);
        drop(known);
        self.follow_members();
        // The last daemon may have died with this wish.
        self.clone().begin(Wish::Traces);
        Ok(identity)
    }

    /// Starts the next service, which mounts the volumes again. The last one may still have its socket at first.
    fn replace_service(self: &Arc<Self>) {
        let start = || match dunlin_sys::poll::until(self.nest.init(), PollFlags::IN, Instant::now() + REPLACE_AFTER)? {
            // The service has ended with init.
            true => Ok(()),
            false => self.service().map(drop),
        };
        let started = timers::retry(REPLACE_WITHIN, Duration::ZERO, start, Result::is_err);
        log("starting the file service again", started);
    }

    /// Looks after the [sleepers] now, and after each firing. An earlier daemon may have left some.
    fn follow_recalls(self: &Arc<Self>) -> io::Result<Arc<Trigger>> {
        let (weak, recalled) = (Arc::downgrade(self), Arc::<Trigger>::default());
        Timer::new("file sleepers")
            .woken_by(&recalled)
            .run(&recalled, move |_| {
                if let Some(this) = weak.upgrade() {
                    let link = Link::connect(&this.config.state_dir);
                    let followed = link.map(|link| sleepers::follow(this.nest.init_pid(), || this.recalls(&link)));
                    log("asking the file service for mapped files", followed);
                }
            })?;
        Ok(recalled)
    }

    /// The views and the volumes, once with each of their device numbers.
    pub(crate) fn served_devices(&self) -> Vec<(FileSet, u64)> {
        let roots = self
            .devices()
            .into_iter()
            .map(|(device, node)| (FileSet::Root(node), device));
        let volumes = self
            .mounted_volumes()
            .into_iter()
            .map(|(id, device)| (FileSet::Volume(id), device));
        roots.chain(volumes).collect()
    }

    fn recalls(&self, link: &Link) -> sleepers::Recalls {
        let mut all = sleepers::Recalls::new();
        for of_set in self.served_devices().chunk_by(|one, other| one.0 == other.0) {
            if let Ok((Fulfilled::Recalls(nodes), _)) = link.ask(&Order::Recalls(of_set[0].0), None) {
                for (node, count) in nodes {
                    all.extend(of_set.iter().map(|(_, device)| ((*device, node), count)));
                }
            }
        }
        all
    }

    pub(super) fn has_service(&self) -> bool {
        lock(&self.service.identity).is_some()
    }

    /// A new connection to the service.
    pub fn link(self: &Arc<Self>) -> io::Result<Link> {
        self.service()?;
        Link::connect(&self.config.state_dir)
    }

    /// Tells the service which nodes live. If the others have called this one dead, they have given up what they had of it.
    pub fn follow_members(&self) {
        if lock(&self.service.identity).is_none() {
            return;
        }
        let _telling = lock(&self.service.telling);
        let living = match self.peers.members.table().is_living(self.peers.own()) {
            true => [self.peers.others(), vec![self.peers.own()]].concat(),
            false => vec![self.peers.own()],
        };
        let told = Link::connect(&self.config.state_dir).and_then(|link| link.tell(&Order::Living(living), None));
        log("telling the file service which nodes live", told);
        self.announce_volumes();
    }

    /// Fires when the register, the mounts or the service's standing in a volume may have changed.
    pub fn news_of_volumes(&self) -> &Trigger {
        &self.service.volume_news
    }

    pub(crate) fn announce_volumes(&self) {
        self.service.volume_news.fire();
    }

    fn begin(self: Arc<Self>, wish: Wish) {
        let mut under_way = lock(&self.service.under_way);
        if under_way.iter().filter(|other| **other == wish).count() >= AT_ONCE {
            return;
        }
        let (this, noted) = (self.clone(), wish.clone());
        let work = move || {
            let done = match wish {
                Wish::Connection(node, set) => this.connect(node, Traffic::Calls(set)),
                Wish::Socket => Err(io::Error::other("the relays do not run yet")),
                Wish::Recalls | Wish::MountPoints | Wish::Devices(..) => Ok(()),
                Wish::Volumes => {
                    this.announce_volumes();
                    Ok(())
                }
                Wish::Traces => {
                    std::thread::sleep(TRACES_GATHER);
                    this.pass_traces()
                }
                Wish::Opener(thread) => this.open_for(thread),
                Wish::Prune(set) => this.with_mounted(set, Mounted::prune),
                Wish::Follow(set, ref at, node) => this.with_mounted(set, |it| it.follow(&this.link()?, at, node)),
            };
            if let Err(error) = done {
                tracing::debug!(?wish, %error, "the file service will ask again");
            }
            let mut under_way = lock(&this.service.under_way);
            under_way
                .iter()
                .position(|other| *other == wish)
                .map(|at| under_way.swap_remove(at));
        };
        under_way.extend(timers::spawn("wish", work).ok().map(|()| noted));
    }

    fn with_mounted(&self, set: FileSet, act: impl FnOnce(&Mounted) -> io::Result<()>) -> io::Result<()> {
        match set {
            FileSet::Volume(id) => act(&self.volume(id)?.mounted),
            FileSet::Root(node) => {
                let view = lock(&self.views).get(&node).cloned();
                view.map_or(Ok(()), |view| act(&view.mounted))
            }
        }
    }

    /// Connects the service with that of another node.
    pub fn connect(self: &Arc<Self>, node: Slot, traffic: Traffic) -> io::Result<()> {
        let service = self.service()?;
        let (key, ticket) = self
            .peers
            .ask(node, &OpenFiles { service, traffic })
            .map_err(io::Error::other)?;
        let stream = self.dial(node, ticket)?;
        self.link()?
            .tell(&Order::Call(node, key, traffic), Some(stream.as_fd()))
    }

    /// Opens the connection that a node expects.
    pub(crate) fn dial(&self, node: Slot, ticket: Ticket) -> io::Result<TcpStream> {
        let mut stream = self.peers.connect_plain(node)?;
        stream.write_all(&[&[MARK][..], &ticket[0].to_le_bytes(), &ticket[1].to_le_bytes()].concat())?;
        Ok(stream)
    }

    /// Has `take` get the connection that soon begins with the returned ticket.
    pub(crate) fn expect_connection(
        &self,
        take: impl FnOnce(TcpStream) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Ticket> {
        let mut tickets = lock(&self.service.tickets);
        tickets.retain(|_, (_, since)| since.elapsed() < TICKET_LASTS);
        if tickets.len() >= MAX_TICKETS {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let ticket = [dunlin_sys::random(), dunlin_sys::random()];
        tickets.insert(ticket, (Box::new(take), Instant::now()));
        Ok(ticket)
    }

    pub(super) fn serve_connections(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |roots, from, OpenFiles { service, traffic }| {
            let refused = |why: io::Error| failure(FailureKind::Other, format!("its file service: {why}"), None);
            let own = check_version(service).and_then(|()| roots.service()).map_err(refused)?;
            if roots.peers.is_dead(from) {
                return Err(refused(io::ErrorKind::ConnectionRefused.into()));
            }
            let weak = Arc::downgrade(roots);
            let ticket = roots.expect_connection(move |stream| {
                let link = weak.upgrade().ok_or(io::ErrorKind::NotConnected)?.link()?;
                link.tell(&Order::Answer(from, service.key, traffic), Some(stream.as_fd()))
            });
            Ok((own.key, ticket.map_err(refused)?))
        });
    }

    /// Hands a new connection to its taker if it begins with a ticket. Returns any other.
    pub fn take_connection(self: &Arc<Self>, mut stream: TcpStream) -> io::Result<Option<TcpStream>> {
        let mut bytes = [0; 17];
        // A ticket is given out before its connection is made.
        if lock(&self.service.tickets).is_empty() {
            return Ok(Some(stream));
        }
        if !dunlin_sys::poll::until(&stream, PollFlags::IN, Instant::now() + TICKET_LASTS)? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if stream.peek(&mut bytes[..1])? == 0 || bytes[0] != MARK {
            return Ok(Some(stream));
        }
        stream.set_read_timeout(Some(TICKET_LASTS / bytes.len() as u32))?;
        stream.read_exact(&mut bytes)?;
        let ticket = [1, 9].map(|at| u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i])));
        let given = lock(&self.service.tickets).remove(&ticket);
        let (take, _) = given
            .filter(|(.., since)| since.elapsed() < TICKET_LASTS)
            .ok_or(io::ErrorKind::PermissionDenied)?;
        dunlin_peers::tune(&stream)?;
        take(stream).map(|()| None)
    }
}

fn check_version(service: ServiceIdentity) -> io::Result<()> {
    let why = || {
        format!(
            "a file service of version {} does not work with version {VERSION}",
            service.version
        )
    };
    (service.version.abs_diff(VERSION) <= 1)
        .then_some(())
        .ok_or_else(|| io::Error::other(why()))
}
