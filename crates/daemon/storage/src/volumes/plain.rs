//! Switches a volume of this node between its plain directory and its view. See docs/design/volumes.md.

use super::Volumes;
use super::ahead::LEADS_SINCE;
use super::natives::{Search, User, is_view_in_use};
use super::seats::Usher;
use crate::roots::VolumeMount;
use dunlin_checkpoint::reseat::{self, Halted};
use dunlin_files::control::{Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_peers::failure::log;
use dunlin_peers::timers::{self, Next};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::relative;
use dunlin_process::files::sandbox::enter;
use dunlin_proto::containers::CONTAINERS;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace;
use dunlin_tasks::EXAMINATION;
use dunlin_tasks::processes::census;
use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The pause before another attempt, if a program could not be stopped.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// How long a move waits for that.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the processes are searched for users that were forked since the last search.
const MAX_SEARCHES: usize = 8;

/// How long the start of a program waits for the other nodes.
const ASKED_WITHIN: Duration = Duration::from_millis(500);

/// Asks whether a program of a node uses the view of a volume.
#[derive(Debug, Serialize, Deserialize)]
struct IsVolumeUsed(VolumeId);

request!(IsVolumeUsed, "volume-used", bool);

/// Why a volume has no view yet.
enum Uncovered {
    Passing(String),
    Lasting(String),
}

impl<E: std::error::Error> From<E> for Uncovered {
    fn from(error: E) -> Uncovered {
        Uncovered::Passing(error.to_string())
    }
}

/// One change to the view.
struct Switch<'a> {
    of: &'a Volumes,
    id: VolumeId,
    volume: &'a VolumeMount,
    top: OwnedFd,
    /// The processes that the caller has reserved.
    own: &'a [(Pid, i32)],
    reserved: BTreeSet<Pid>,
}

impl Volumes {
    /// Tells the service that programs are about to use a volume of this node without the view. `None` if they may not.
    pub(super) fn announce_bypass(&self, id: VolumeId) -> Option<Link> {
        let is_able =
            self.owner(id) == Some(self.tasks.peers.own()) && self.roots.service().ok()?.version >= LEADS_SINCE;
        let link = is_able.then(|| self.roots.link().ok())??;
        let told = link.tell(&Order::Volume(id, VolumeOrder::Bypass), None);
        told.inspect_err(|error| tracing::info!(%error, "programs use the view of a volume"))
            .ok()?;
        Some(link)
    }

    /// Makes a volume of this node a plain directory, unless it is in use.
    pub(super) fn make_plain(&self, id: VolumeId) {
        let (_turn, nest) = (lock(&self.switching), &self.tasks.nest);
        let Ok(volume) = self.roots.volume(id) else { return };
        // A volume that has moved gets the inode numbers of its disk now, which a program of any node would notice.
        let is_unused = || {
            let others = || self.tasks.peers.ask_others(&IsVolumeUsed(id), ASKED_WITHIN);
            !self.is_used(id) && others().iter().all(|it| matches!(it.1, Ok(false)))
        };
        let is_due = self.owner(id) == Some(self.tasks.peers.own())
            && !volume.is_plain()
            && !volume.path.starts_with(CONTAINERS);
        if let Some(_bypass) = (is_due && is_unused()).then(|| self.announce_bypass(id)).flatten() {
            let shown = self
                .roots
                .directory_of(id)
                .and_then(|top| volume.mounted.uncover(nest.root(), &volume.path, &top));
            log("showing the plain directory of a volume", shown);
            volume.is_plain.store(
                volume.mounted.found_at(nest.root(), &volume.path).is_none(),
                Ordering::Relaxed,
            );
        }
    }

    pub(super) fn serve_switches(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, IsVolumeUsed(id)| Ok(this.is_used(id)));
    }

    fn is_used(&self, id: VolumeId) -> bool {
        let (init, hosts) = (self.tasks.nest.init_pid(), self.programs().into_iter().map(|it| it.1));
        !self.catalog.users_of(id).is_empty() || self.roots.volume(id).is_ok_and(|it| is_view_in_use(&it, init, hosts))
    }

    fn programs(&self) -> Vec<(Pid, i32)> {
        let all = census::all(&self.tasks.nest).into_iter().map(|(host, pid)| (pid, host));
        all.filter(|it| self.tasks.hidden.kind(it.0).is_none()).collect()
    }

    fn search<'a>(&self, id: VolumeId, volume: &'a VolumeMount) -> Option<Search<'a>> {
        let device = fs::fstat(self.roots.directory_of(id).ok()?).ok()?.st_dev;
        Some(Search::new(volume, device, self.tasks.nest.init_pid()))
    }

    /// Whether a program of this node uses a volume without its view.
    pub(super) fn is_bypassed(&self, id: VolumeId) -> bool {
        let has_user = |mut search: Search<'_>| self.programs().iter().any(|it| search.look_at(it.0, it.1).is_some());
        self.roots
            .volume(id)
            .is_ok_and(|it| self.search(id, &it).is_some_and(has_user))
    }

    /// Gives the service the views that it has asked for.
    pub(super) fn cover_wanted(&self) -> Next {
        let all = self.roots.mounted_volumes().into_iter().map(|it| it.0);
        let own = all.filter(|id| self.owner(*id) == Some(self.tasks.peers.own()));
        let wanted = own.filter(|id| self.status(*id).is_ok_and(|it| it.wants_view));
        match wanted.filter(|id| !self.cover(*id, &[])).count() {
            0 => Next::Idle,
            _ => Next::After(RETRY_AFTER),
        }
    }

    /// A process with files of the view is about to come.
    pub(super) fn cover_for_arrival(&self, id: VolumeId) {
        if self.roots.volume(id).is_ok_and(|it| it.is_plain()) {
            timers::retry(PATIENCE, RETRY_AFTER, || self.cover(id, &[]), |is_done| !is_done);
        }
    }

    /// Covers the [large volumes](Volumes::large_plain) that will follow these reserved processes, as far as that is possible.
    pub fn cover_for_copy(&self, members: &[(Pid, i32)]) {
        for id in self.large_plain(&Vec::from_iter(members.iter().map(|it| it.0))) {
            timers::retry(PATIENCE, RETRY_AFTER, || self.cover(id, members), |is_done| !is_done);
        }
    }

    /// Covers the volumes in which these reserved processes have a mapping or a lock, if they would leave other users behind.
    pub fn cover_for_split(&self, members: &[(Pid, i32)]) {
        for (id, _) in self.roots.mounted_volumes() {
            let is_split = |volume: &VolumeMount| {
                let mut search = self.search(id, volume)?;
                members
                    .iter()
                    .find(|it| search.look_at(it.0, it.1).is_some_and(|it| it.needs_view()))?;
                let mut others = self.programs().into_iter().filter(|it| !members.contains(it));
                others.find_map(|it| search.look_at(it.0, it.1))
            };
            if self
                .roots
                .volume(id)
                .is_ok_and(|it| it.is_plain() && is_split(&it).is_some())
            {
                timers::retry(PATIENCE, RETRY_AFTER, || self.cover(id, members), |is_done| !is_done);
            }
        }
    }

    /// Has all programs of this node use the view, and tells the service. Returns `false` if another attempt may succeed.
    fn cover(&self, id: VolumeId, own: &[(Pid, i32)]) -> bool {
        let _turn = lock(&self.switching);
        let (Ok(volume), Ok(top)) = (self.roots.volume(id), self.roots.directory_of(id)) else {
            return true;
        };
        let (of, reserved) = (self, BTreeSet::new());
        let mut switch = Switch {
            of,
            id,
            volume: &volume,
            top,
            own,
            reserved,
        };
        // A container leaves its layer only by a move.
        let done = match volume.is_layer {
            true => Ok(()),
            false => ptrace::as_tracer(ptrace::BRIEF_TRACER, || switch.run()).unwrap_or_else(|it| Err(it.into())),
        };
        lock(&self.tasks.busy).retain(|pid, by| by.nonce != EXAMINATION || !switch.reserved.contains(pid));
        let obstacle = match done {
            Ok(()) => None,
            Err(Uncovered::Lasting(why)) => Some(why),
            Err(Uncovered::Passing(why)) => {
                tracing::debug!(why, "a volume has no view yet");
                return false;
            }
        };
        obstacle
            .iter()
            .for_each(|why| tracing::debug!(why, "a volume stays a plain directory"));
        log(
            "telling of a view",
            self.roots.tend(id, VolumeOrder::Covered(obstacle)).map(drop),
        );
        true
    }
}

impl Switch<'_> {
    fn users(&self, among: Vec<(Pid, i32)>) -> Result<Vec<User>, Uncovered> {
        let mut search = Search::new(self.volume, fs::fstat(&self.top)?.st_dev, self.of.tasks.nest.init_pid());
        let all = Vec::from_iter(among.into_iter().filter_map(|(pid, host)| search.look_at(pid, host)));
        let is_busy = |it: &&User| {
            let is_ours = self.reserved.contains(&it.pid) || self.own.contains(&(it.pid, it.host));
            !is_ours && lock(&self.of.tasks.busy).contains_key(&it.pid)
        };
        if let Some(user) = all.iter().find(is_busy) {
            return Err(Uncovered::Passing(format!("process {} is being moved", user.pid)));
        }
        match all.iter().find_map(|it| Some((it.pid, it.obstacle?))) {
            Some((pid, why)) => Err(Uncovered::Lasting(format!(
                "process {pid} uses the plain directory, and {why}"
            ))),
            None => Ok(all),
        }
    }

    /// Stops the users, also those that they fork meanwhile.
    fn halt(&mut self) -> Result<Vec<(Halted, User)>, Uncovered> {
        let (mut halted, mut stopped) = (Vec::new(), Vec::new());
        for _ in 0..MAX_SEARCHES {
            let mut new = self.users(
                self.of
                    .programs()
                    .into_iter()
                    .filter(|it| !stopped.contains(it))
                    .collect(),
            )?;
            if new.is_empty() {
                let mut users = self.users(stopped.clone())?;
                let each = halted.into_iter().zip(stopped).filter_map(|(halted, (pid, _))| {
                    Some((halted, users.swap_remove(users.iter().position(|it| it.pid == pid)?)))
                });
                return Ok(each.collect());
            }
            new.iter().for_each(|it| drop(reseat::prepare(it.host)));
            // A parent in vfork(2) stops only if its child runs.
            new.sort_by_cached_key(|it| ProcDir::process(it.host).stat().map_or(0, |it| it.start_time));
            for User { pid, host, .. } in new {
                let (source, nonce) = (self.of.tasks.peers.own(), EXAMINATION);
                if !self.own.contains(&(pid, host)) {
                    let mut busy = lock(&self.of.tasks.busy);
                    if busy.contains_key(&pid) {
                        return Err(Uncovered::Passing(format!("process {pid} is being moved")));
                    }
                    busy.insert(pid, MoveId { source, nonce });
                    self.reserved.insert(pid);
                }
                match Halted::stop(pid, host) {
                    Err(_) if ProcDir::process(host).is_ending() => continue,
                    Err(error) if ProcDir::process(host).status().is_ok_and(|it| it.tracer != 0) => {
                        return Err(Uncovered::Lasting(format!(
                            "process {pid} uses the plain directory: {error}"
                        )));
                    }
                    it => halted.push(it?),
                }
                stopped.push((pid, host));
            }
        }
        Err(Uncovered::Passing("its users keep forking".into()))
    }

    fn run(&mut self) -> Result<(), Uncovered> {
        let (was_plain, all) = (self.volume.is_plain(), self.halt()?);
        let (processes, halted_at) = (all.len(), Instant::now());
        let mut usher = Usher::new(self.id, self.volume, &self.top, self.of.roots.link()?);
        for (_, user) in &all {
            usher
                .lend(user)
                .map_err(|error| Uncovered::Lasting(format!("the files of process {}: {error}", user.pid)))?;
        }
        if was_plain {
            self.cover_at(self.volume.mounted.namespace.as_fd(), &self.volume.path, Path::new("/"))?;
            self.volume.is_plain.store(false, Ordering::Relaxed);
        }
        let mut covered = BTreeSet::new();
        for (_, user) in all.iter().filter(|it| !it.1.mounts.is_empty()) {
            let dir = ProcDir::process(user.host);
            if covered.insert(dir.link("ns/mnt")?) {
                let namespace = File::open(dir.path("ns/mnt"))?;
                user.mounts
                    .iter()
                    .try_for_each(|(point, part)| self.cover_at(namespace.as_fd(), point, part))?;
            }
        }
        let top = fs::fstat(&self.top)?;
        let numbers = ((top.st_dev, top.st_ino), self.volume.mounted.device);
        for (halted, user) in all {
            let seats = usher.seats(&user).map_err(|it| it.to_string());
            let done = seats.and_then(|it| {
                halted
                    .reseat(it, numbers, &self.of.tasks.installer)
                    .map_err(|it| it.to_string())
            });
            // The volume then stays on this node, and names the process.
            if let Err(why) = done {
                tracing::warn!(pid = %user.pid, why, "a process goes on without the view of a volume");
            }
        }
        drop(usher);
        if processes > 0 {
            tracing::info!(processes, took = ?halted_at.elapsed(), "programs have changed to the view of a volume");
        }
        // A process may have opened a file between the search and the mount.
        if was_plain { self.run() } else { Ok(()) }
    }

    fn cover_at(&self, namespace: BorrowedFd<'_>, point: &Path, part: &Path) -> io::Result<()> {
        let (how, resolve) = (
            OFlags::PATH | OFlags::CLOEXEC,
            ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
        );
        let place = fs::openat2(
            enter(namespace)?.0,
            relative(point.as_os_str().as_bytes()),
            how,
            Mode::empty(),
            resolve,
        )?;
        self.volume.mounted.cover_again(part, &place, namespace)
    }
}
