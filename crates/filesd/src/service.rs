//! The process of the file service, `dunlin files`.
//!
//! It is not a part of the daemon, for two reasons. Open files, locks and calls under way must outlive the daemon. And a
//! killed process cannot end while one of its threads waits for a request that only another of them would answer.
//!
//! The service has the nest's control group, but no PID in the nest. The daemon starts it when files first follow a
//! program, and it ends with init. Its connections to other nodes outlive the daemon, too.

mod volumes;

use crate::client::{View, waits};
use crate::daemon::Daemon;
use crate::server::Server;
use crate::server::guards::Guard;
use crate::volumes::{Leader, Volume};
use dunlin_files::barrier::Flag;
use dunlin_files::control::{self, FileSet, Fulfilled, Order, ServiceIdentity, Traffic};
use dunlin_files::errno;
use dunlin_files::local::Inode;
use dunlin_files::wire::{FileAnswer, FileCall, ROOT, VERSION};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::confinement::{Profile, confine};
use dunlin_sys::leases;
use dunlin_sys::mutex::lock;
use dunlin_sys::sigwait::SignalFd;
use dunlin_transport::{Endpoint, Identity};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, Result};
use rustix::net::{self, SocketFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long another service may take to prove its key.
const GREET_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a connection could not be accepted.
const RETRY_AFTER: Duration = Duration::from_millis(100);

struct Service {
    identity: ServiceIdentity,
    endpoint: Endpoint,
    daemon: Arc<Daemon>,
    server: Arc<Server>,
    volumes: Mutex<BTreeMap<VolumeId, Arc<Volume>>>,
    /// The [marks](crate::pids::mark) of the volumes that other nodes have.
    marks: Mutex<BTreeMap<VolumeId, Option<OwnedFd>>>,
    /// Raised for each shared offset, and for each mapped file whose stores another node awaits.
    offsets: Arc<Flag>,
    views: Mutex<BTreeMap<FileSet, Arc<View>>>,
}

/// What ends with a connection of the daemon.
#[derive(Default)]
struct Visit {
    /// The servers to which it has lent files, each with its holder.
    holders: Vec<(Arc<Server>, u64)>,
    expected: BTreeSet<(FileSet, u32)>,
    guards: Vec<(Arc<Server>, Guard)>,
    leader: Option<Leader>,
}

impl Visit {
    fn holder_at(&mut self, server: &Arc<Server>) -> u64 {
        if let Some((_, holder)) = self.holders.iter().find(|it| Arc::ptr_eq(&it.0, server)) {
            return *holder;
        }
        let holder = server.table.add_holder();
        self.holders.push((server.clone(), holder));
        holder
    }
}

/// The process that [`dunlin_files::service::start`] has made. It returns at once, and leaves a child that serves until init has ended.
pub fn run(cgroup: Option<&Path>) -> io::Result<()> {
    let Some([socket, root, init]) = dunlin_files::process::detach(c"dunlin-files", cgroup)? else {
        return Ok(());
    };
    // No thread exists yet, so all will have the signal blocked.
    let breaks = SignalFd::new(&[leases::SIGNAL])?;
    // A second listen(2) makes this process the peer that the daemon sees (`SO_PEERCRED`).
    net::listen(&socket, i32::MAX)?;
    // No BPF program can be loaded later. The daemon logs a failure.
    let _ = dunlin_sys::holders::prepare();
    // This needs a socket, which cannot be made later.
    dunlin_transport::can_encrypt();
    confine(Profile::FileService)?;
    dunlin_sys::blocked_readers::prepare()?;
    crate::reactor::start()?;
    let (identity, daemon) = (Identity::temporary()?, Arc::<Daemon>::default());
    crate::pids::use_nest(&root)?;
    let offsets = Flag::new()?;
    let service = Arc::new(Service {
        identity: ServiceIdentity {
            version: VERSION,
            key: identity.public(),
        },
        // Each connection is compared with the key that the daemon has named for it.
        endpoint: Endpoint::new(&identity, |_| true),
        server: Arc::new(Server::new(root, breaks, daemon.clone(), offsets.clone())?),
        volumes: Mutex::default(),
        marks: Mutex::default(),
        offsets,
        daemon,
        views: Mutex::default(),
    });
    loop {
        let mut fds = [PollFd::new(&socket, PollFlags::IN), PollFd::new(&init, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
        if !fds[1].revents().is_empty() {
            return Ok(());
        }
        let service = service.clone();
        match net::accept_with(&socket, SocketFlags::CLOEXEC) {
            Ok(connection) => dunlin_files::spawn("orders", move || service.obey(&connection)),
            Err(_) => std::thread::sleep(RETRY_AFTER),
        }
    }
}

impl Service {
    fn obey(self: &Arc<Self>, connection: &OwnedFd) {
        let mut visit = Visit::default();
        while let Ok((order, fd)) = control::receive(connection) {
            let (listens, mut returned) = (order == Order::Listen, None);
            let result = self.carry_out(order, fd.ok_or(Errno::BADF), &mut visit, &mut returned);
            let result = result.unwrap_or_else(|error| Fulfilled::Failed(error.raw_os_error()));
            if control::send(connection, &result, returned.as_ref().map(AsFd::as_fd).as_slice()).is_err() {
                break;
            }
            if listens {
                self.daemon.listens_on(connection);
            }
        }
        for (server, holder) in visit.holders {
            server.table.remove_holder(holder);
        }
        for (set, thread) in visit.expected {
            let _ = self.view(set).map(|view| view.expect(thread, None));
        }
    }

    fn carry_out(
        self: &Arc<Self>,
        order: Order,
        fd: Result<OwnedFd>,
        visit: &mut Visit,
        returned: &mut Option<OwnedFd>,
    ) -> Result<Fulfilled> {
        let (table, watches) = (&self.server.table, self.server.watches());
        let copy = |fd: Option<&OwnedFd>| fd.map(OwnedFd::try_clone).transpose().map_err(errno);
        match order {
            Order::Listen => return Ok(Fulfilled::Welcome(self.identity)),
            Order::Living(living) => {
                for (set, view) in lock(&self.views).iter() {
                    // The owner of a volume may have changed with the same table.
                    if let FileSet::Root(node) = set {
                        view.lanes.set_dead(!living.contains(node));
                    }
                }
                self.server.keep_only(&living);
                let volumes = lock(&self.volumes).clone();
                volumes.values().for_each(|volume| volume.keep_only(&living));
            }
            Order::Call(node, key, traffic) => {
                let channel = self
                    .endpoint
                    .connect(fd?.into(), &[key], Instant::now() + GREET_WITHIN)
                    .map_err(errno)?;
                let taken = match traffic {
                    Traffic::Calls(set) => self.view(set)?.lanes.add(node, channel),
                    Traffic::Copy(id) => self.volume(id)?.send(node, channel),
                };
                taken.map_err(errno)?;
            }
            Order::Answer(node, key, traffic) => {
                let accepted = self.endpoint.accept(fd?.into(), Instant::now() + GREET_WITHIN);
                let (channel, _) = accepted
                    .ok()
                    .filter(|(_, proved)| *proved == key)
                    .ok_or(Errno::ACCESS)?;
                let service = self.clone();
                dunlin_files::spawn("server", move || {
                    let volume = |id| service.volume(id).map_err(io::Error::from);
                    let served = match traffic {
                        Traffic::Calls(FileSet::Root(_)) => service.server.clone().serve(node, channel),
                        Traffic::Calls(FileSet::Volume(id)) => crate::volumes::answer(volume(id).ok(), node, channel),
                        Traffic::Copy(id) => volume(id).and_then(|it| it.receive(node, channel)),
                    };
                    if let Err(error) = served {
                        tracing::debug!(%node, %error, "a connection has ended");
                    }
                });
            }
            Order::Serve(set) => {
                let root = table.any_node(ROOT)?.file.try_clone().map_err(errno)?;
                let view = View::start(set, self.daemon.clone(), self.offsets.clone(), fd?, root);
                let view = view.inspect_err(|error| tracing::error!(?set, %error, "a view has not started"));
                lock(&self.views).insert(set, view.map_err(errno)?);
            }
            Order::ServeDevice(set, number) => self.view(set)?.connect(fd?, number).map_err(errno)?,
            Order::DeviceOf(set, node) => return self.view(set)?.device_of(node).map(Fulfilled::Number),
            Order::Loosen(mounts) => table.loosen(mounts),
            Order::Pin(set, path) => self.view(set)?.pin(&path)?,
            Order::KeepName(set, at, node) => self.view(set)?.keep_name(at, node),
            Order::KeepPath(set, path) => self.view(set)?.keep_path(&path),
            Order::Outside(all) => *lock(&self.daemon.outside) = all,
            Order::Unpin(set, path) => self.view(set)?.unpin(&path),
            Order::Volume(id, order) => {
                return Ok(self
                    .tend(id, order, fd, visit, returned)
                    .unwrap_or_else(|why| Fulfilled::Refused(why.to_string())));
            }
            Order::LendNode(set) => {
                let server = self.server_of(set)?;
                return server
                    .table
                    .lend_node(visit.holder_at(&server), fd?)
                    .map(Fulfilled::Number);
            }
            Order::LendOpening(set, node) => {
                let (server, file) = (self.server_of(set)?, fd?);
                return server.lend(visit.holder_at(&server), node, file).map(Fulfilled::Number);
            }
            Order::ReclaimNode(node) => *returned = Some(table.any_node(node)?.file.try_clone().map_err(errno)?),
            Order::ReclaimOpening(opening) => *returned = Some(self.server.reclaim(opening)?),
            Order::Locate(set, number) => {
                return match self.view(set)?.ask(FileCall::Locate(number))? {
                    FileAnswer::Bytes(path) => Ok(Fulfilled::Path(path)),
                    _ => Err(Errno::IO),
                };
            }
            Order::Expect(set, thread, expectation) => {
                match expectation {
                    Some(_) => visit.expected.insert((set, thread)),
                    None => visit.expected.remove(&(set, thread)),
                };
                self.view(set)?.expect(thread, expectation);
            }
            Order::Bind(set, all) => self.view(set)?.bind(all)?,
            Order::PlainOpenings(set, all) => return Ok(Fulfilled::Numbers(self.view(set)?.plain_openings(&all))),
            Order::Records(set, handle, process) => {
                return self.view(set)?.records(handle, process).map(Fulfilled::Locks);
            }
            Order::Guard(guarded) => {
                let server = guarded
                    .volume
                    .map_or(Ok(self.server.clone()), |it| self.server_of(FileSet::Volume(it)))?;
                let known = visit.guards.iter().position(|it| Arc::ptr_eq(&it.0, &server));
                let at = known.unwrap_or_else(|| {
                    visit
                        .guards
                        .push((server.clone(), server.guards.begin(self.daemon.clone())));
                    visit.guards.len() - 1
                });
                visit.guards[at]
                    .1
                    .add(&server.table.opening(guarded.opening)?.file, guarded)?;
            }
            Order::FindOpeners(moving) => {
                let all = visit
                    .guards
                    .iter()
                    .flat_map(|(server, guard)| guard.openers(&server.table, &moving));
                return Ok(Fulfilled::Openers(all.take(control::MOST_OPENERS).collect()));
            }
            Order::Sync(set, node, thread) => self.view(set)?.sync(node, thread)?,
            Order::TestLock(set, file, process, wanted) => {
                return self
                    .view(set)?
                    .find_holder(file, process, wanted)
                    .map(Fulfilled::Holder);
            }
            Order::TestOwnLock((device, inode), wanted) => {
                let found = self
                    .servers()
                    .find_map(|it| it.find_holder(Inode(device, inode), wanted))
                    .ok_or(Errno::SRCH)?;
                return Ok(Fulfilled::Holder(Some(found)));
            }
            Order::AwaitedFile(thread) => *returned = Some(self.server.awaited_by(thread)?),
            Order::DenyOpen(thread) => self.server.deny_open(thread)?,
            Order::Waits(process, within_us) => return waits::of(process, within_us).map(Fulfilled::Number),
            Order::CloseLent => {
                for (server, holder) in &visit.holders {
                    server.table.close_lent(*holder);
                }
            }
            Order::Unguard => visit.guards.clear(),
            Order::TakeHome(set, node, from) => self.server_of(set)?.take_home(node, from)?,
            Order::TakeTraces => return Ok(Fulfilled::Traces(self.server.take_traces())),
            Order::HasLockouts => return Ok(Fulfilled::Number(self.server.has_lockouts().into())),
            Order::Recalls(set) => return Ok(Fulfilled::Recalls(self.view(set)?.recalls())),
            Order::NewChanges => *returned = copy(watches.map(|it| &it.inotify))?,
            Order::UnconfirmedChanges => *returned = copy(watches.map(|it| &it.unconfirmed))?,
            Order::SharedOffsets => *returned = copy(Some(&self.offsets.0))?,
            Order::Settle => {
                let views = Vec::from_iter(lock(&self.views).values().cloned());
                views.iter().for_each(View::settle);
                if self.offsets.is_raised() {
                    self.servers().for_each(|it| it.offsets.settle(&it.table, None));
                }
                watches.into_iter().for_each(|it| it.settle(None));
            }
            Order::IsOffsetShared => {
                let file = fd?;
                let is_shared = self.servers().any(|it| it.offsets.is_shared(&it.table, &file));
                return Ok(Fulfilled::Number(is_shared.into()));
            }
            Order::ShareOffset(set, handle, user, is_newer) => self.view(set)?.share_offset(handle, user, is_newer)?,
        }
        Ok(Fulfilled::Done)
    }

    /// That of the file root, and those of this node's volumes.
    fn servers(&self) -> impl Iterator<Item = Arc<Server>> {
        let volumes = lock(&self.volumes).clone().into_values();
        std::iter::once(self.server.clone()).chain(volumes.flat_map(|it| it.server(Duration::ZERO)))
    }

    fn server_of(&self, set: FileSet) -> Result<Arc<Server>> {
        match set {
            FileSet::Root(_) => Ok(self.server.clone()),
            FileSet::Volume(id) => self.volume(id)?.server(Duration::ZERO),
        }
    }

    fn view(&self, set: FileSet) -> Result<Arc<View>> {
        lock(&self.views).get(&set).cloned().ok_or(Errno::NODEV)
    }
}
