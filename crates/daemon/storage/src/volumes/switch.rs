//! Stops the users of a volume, for a change between its plain directory and its view.

use super::Volumes;
use super::natives::{Search, Shown, Side, User, has_queue};
use crate::roots::VolumeMount;
use dunlin_checkpoint::reseat::{self, Halted, Ways};
use dunlin_files::control::{Order, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_peers::timers;
use dunlin_process::files::relative;
use dunlin_process::files::sandbox::enter;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::Descriptor;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace;
use dunlin_tasks::EXAMINATION;
use dunlin_tasks::processes::census;
use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// How often the processes are searched for users that were forked since the last search.
const MAX_SEARCHES: usize = 8;
/// How long a server may take to accept its last callers.
const ACCEPTED_WITHIN: Duration = Duration::from_millis(200);

/// The stopped users of a volume.
pub(super) type Users = [(Halted, User)];

/// Why programs have not changed.
pub(super) enum Refusal {
    Passing(String),
    Lasting(String),
}

impl<E: std::error::Error> From<E> for Refusal {
    fn from(error: E) -> Refusal {
        Refusal::Passing(error.to_string())
    }
}

/// One change.
pub(super) struct Switch<'a> {
    pub of: &'a Volumes,
    pub id: VolumeId,
    pub volume: &'a VolumeMount,
    pub top: OwnedFd,
    /// The side that the programs leave.
    from: Side,
    /// The processes that the caller has reserved.
    own: &'a [(Pid, i32)],
    reserved: BTreeSet<Pid>,
    /// The callers of the view's sockets wait while it lasts.
    callers: Option<Link>,
}

impl Volumes {
    /// Each with its PID on the machine.
    pub(super) fn programs(&self) -> Vec<(Pid, i32)> {
        let all = census::all(&self.tasks.nest).into_iter().map(|(host, pid)| (pid, host));
        all.filter(|it| self.tasks.hidden.kind(it.0).is_none()).collect()
    }

    pub(super) fn search<'a>(&self, id: VolumeId, volume: &'a VolumeMount, side: Side) -> io::Result<Search<'a>> {
        let device = match side {
            Side::Plain => fs::fstat(self.roots.directory_of(id)?)?.st_dev,
            Side::View => volume.mounted.device,
        };
        let mut search = Search::new(volume, (side, device), self.roots.outer_namespaces()?)?;
        if side == Side::View {
            let hosts = self
                .catalog
                .users_of(id)
                .into_iter()
                .map(|it| self.tasks.nest.host_pid(it));
            search.members = hosts.flatten().flatten().collect();
        }
        Ok(search)
    }

    /// Calls `act` on a thread that may stop programs. The caller has the turn of `switching`.
    pub(super) fn switch(
        &self,
        id: VolumeId,
        from: Side,
        own: &[(Pid, i32)],
        act: impl FnOnce(&mut Switch<'_>) -> Result<(), Refusal> + Send,
    ) -> Result<(), Refusal> {
        let lasting = |error: io::Error| Refusal::Lasting(error.to_string());
        let volume = self.roots.volume(id).map_err(lasting)?;
        let mut switch = Switch {
            of: self,
            id,
            volume: &volume,
            top: self.roots.directory_of(id).map_err(lasting)?,
            from,
            own,
            reserved: BTreeSet::new(),
            callers: None,
        };
        let done = ptrace::as_tracer(ptrace::BRIEF_TRACER, || act(&mut switch));
        lock(&self.tasks.busy).retain(|pid, by| by.nonce != EXAMINATION || !switch.reserved.contains(pid));
        done?
    }
}

impl<'a> Switch<'a> {
    pub fn search(&self) -> io::Result<Search<'a>> {
        self.of.search(self.id, self.volume, self.from)
    }

    pub fn ways(&self) -> io::Result<Ways> {
        let (top, view) = (fs::fstat(&self.top)?, self.volume.mounted.device);
        Ok(Ways {
            plain: (top.st_dev, top.st_ino),
            view,
        })
    }

    pub fn unfit(&self, pid: Pid, why: impl std::fmt::Display) -> Refusal {
        let side = if self.from == Side::Plain {
            "plain directory"
        } else {
            "view"
        };
        Refusal::Lasting(format!("process {pid} uses the {side}, and {why}"))
    }

    pub fn users(&self, search: &mut Search<'_>, among: Vec<(Pid, i32)>) -> Result<Vec<User>, Refusal> {
        among.iter().for_each(|it| drop(search.meet(it.1)));
        let each = dunlin_process::parallel::map(among, |(pid, host)| search.look_in_met(pid, host));
        let all = Vec::from_iter(each.into_iter().flatten());
        let is_busy = |it: &&User| {
            let is_ours = self.reserved.contains(&it.pid) || self.own.contains(&(it.pid, it.host));
            !is_ours && lock(&self.of.tasks.busy).contains_key(&it.pid)
        };
        if let Some(user) = all.iter().find(is_busy) {
            return Err(Refusal::Passing(format!("process {} is being moved", user.pid)));
        }
        match all.iter().find_map(|it| Some((it.pid, it.obstacle?))) {
            Some((pid, why)) => Err(self.unfit(pid, why)),
            None => Ok(all),
        }
    }

    /// Stops the users, also those that they fork meanwhile.
    pub fn halt(&mut self) -> Result<Vec<(Halted, User)>, Refusal> {
        let (mut halted, mut stopped) = (Vec::new(), Vec::new());
        for _ in 0..MAX_SEARCHES {
            let (mut search, mut running) = (self.search()?, self.of.programs());
            running.retain(|it| !stopped.contains(it));
            let mut new = self.users(&mut search, running)?;
            if new.is_empty() {
                let mut users = self.users(&mut search, stopped.clone())?;
                let each = halted.into_iter().zip(stopped).filter_map(|(halted, (pid, _))| {
                    Some((halted, users.swap_remove(users.iter().position(|it| it.pid == pid)?)))
                });
                return Ok(each.collect());
            }
            for user in &new {
                if reseat::prepare(user.host).is_ok_and(|keeps_numbers| !keeps_numbers) && self.from == Side::View {
                    return Err(self.unfit(user.pid, "one of its stat(2) calls cannot be patched"));
                }
            }
            // A server stops after its callers. A parent in vfork(2) stops only if its child runs.
            let started = |host| ProcDir::process(host).stat().map_or(0, |it| it.start_time);
            new.sort_by_cached_key(|it| (!it.listeners.is_empty(), started(it.host)));
            for User {
                pid, host, listeners, ..
            } in new
            {
                self.reserve(pid, host)?;
                listeners.iter().try_for_each(|it| self.empty_listener(pid, &it.0))?;
                match Halted::stop(pid, host) {
                    Err(_) if ProcDir::process(host).is_ending() => continue,
                    Err(error) if ProcDir::process(host).status().is_ok_and(|it| it.tracer != 0) => {
                        return Err(self.unfit(pid, format!("cannot be stopped: {error}")));
                    }
                    it => halted.push(it?),
                }
                stopped.push((pid, host));
            }
        }
        Err(Refusal::Passing("its users keep forking".into()))
    }

    /// Holds new callers, and lets the server accept the others.
    fn empty_listener(&mut self, pid: Pid, listener: &Descriptor) -> Result<(), Refusal> {
        if self.callers.is_none() {
            let link = self.callers.insert(self.of.roots.link()?);
            link.tell(&Order::Volume(self.id, VolumeOrder::HoldCallers), None)?;
        }
        let is_empty = || !take_descriptor(listener.process, listener.number).is_ok_and(|it| has_queue(&it));
        match timers::wait_until(ACCEPTED_WITHIN, ACCEPTED_WITHIN / 200, is_empty) {
            true => Ok(()),
            false => Err(self.unfit(pid, "does not accept the callers of its unix socket")),
        }
    }

    fn reserve(&mut self, pid: Pid, host: i32) -> Result<(), Refusal> {
        if self.own.contains(&(pid, host)) || self.reserved.contains(&pid) {
            return Ok(());
        }
        let (source, nonce, mut busy) = (self.of.tasks.peers.own(), EXAMINATION, lock(&self.of.tasks.busy));
        if busy.contains_key(&pid) {
            return Err(Refusal::Passing(format!("process {pid} is being moved")));
        }
        busy.insert(pid, MoveId { source, nonce });
        self.reserved.insert(pid);
        Ok(())
    }
}

/// The mounts by which the sandboxes of these users show the volume.
pub(super) fn in_sandboxes(all: &Users) -> impl Iterator<Item = &Shown> {
    let mut seen = BTreeSet::new();
    all.iter()
        .filter(move |it| seen.insert(&it.1.namespace))
        .flat_map(|it| &it.1.mounts)
}

/// What the point of a mount leads to now (O_PATH).
pub(super) fn place_of(mount: &Shown, namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let (how, resolve) = (
        OFlags::PATH | OFlags::CLOEXEC,
        ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
    );
    let point = relative(mount.point.as_os_str().as_bytes());
    Ok(fs::openat2(enter(namespace)?.0, point, how, Mode::empty(), resolve)?)
}
