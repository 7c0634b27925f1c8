//! Makes new listeners, inotify instances and ends of named pipes for the plain directory, because those keep the inodes of the view.
//! See docs/design/volumes.md.

use super::natives::{Search, User, has_queue};
use super::pipe_ends;
use super::plain_seats::Reopener;
use super::switch::{Refusal, Switch, Users};
use crate::roots::VolumeMount;
use dunlin_checkpoint::reseat::{Seat, Seats, rights_of};
use dunlin_process::descriptors::inotify::rewatch;
use dunlin_process::descriptors::unix::Rebound;
use dunlin_process::files::proc_fd;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders::{self, Access, Descriptor, Others};
use dunlin_sys::inspect::{is_watched_by, same_description};
use dunlin_sys::procfs::{ProcDir, special};
use rustix::fs::inotify::WatchFlags;
use rustix::fs::{FileType, OFlags, fcntl_getfl, major};
use rustix::io::ioctl_fionread;
use rustix::net::sockopt::socket_peercred;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

/// Each description that is replaced.
pub(super) struct Renewals(Vec<Renewal>);

struct Renewal {
    old: OwnedFd,
    /// The descriptors of the users.
    all: Vec<Descriptor>,
    kind: Kind,
    new: Option<New>,
}

/// A listener and the end of a pipe have the number of their file in the view. The inotify instances are made last, so that
/// their watches do not report the new socket files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Listener(u64),
    PipeEnd(u64),
    Instance,
}

enum New {
    /// With the path of its file from the top of the volume.
    Listener(Rebound, PathBuf),
    /// For a named pipe, it only stands in until [`Renewals::open_pipes`].
    Open(OwnedFd),
}

impl Renewals {
    /// Changes nothing.
    pub fn examine(switch: &Switch<'_>, all: &Users, reopener: &Reopener<'_>) -> Result<Renewals, Refusal> {
        let mut found = Vec::<Renewal>::new();
        for (_, user) in all {
            let listeners = user.listeners.iter().map(|it| (it.0, Kind::Listener(it.1)));
            let pipes = user.pipes().map(|it| (it.0, Kind::PipeEnd(it.1)));
            let instances = user.instances.iter().map(|it| (*it, Kind::Instance));
            for (it, kind) in listeners.chain(pipes).chain(instances) {
                let is_it = |known: &Descriptor| {
                    known.file == it.file
                        && same_description((known.thread, it.thread), (known.number, it.number)) == Ok(true)
                };
                match found.iter_mut().find(|known| is_it(&known.all[0])) {
                    Some(known) => known.all.push(it),
                    None => found.push(Renewal {
                        old: take_descriptor(it.process, it.number)?,
                        all: vec![it],
                        kind,
                        new: None,
                    }),
                }
            }
        }
        for it in &found {
            it.check_holders(&found)
                .and_then(|()| it.check(switch, all, reopener))
                .map_err(|why| it.refuse(switch, all, &why))?;
        }
        Ok(Renewals(found))
    }

    /// The mounts of sandboxes must be [prepared](Reopener::prepare_mount). A caller of the plain directory then finds the new listeners.
    pub fn make(
        &mut self,
        switch: &Switch<'_>,
        (all, search): (&Users, &Search<'_>),
        reopener: &mut Reopener<'_>,
    ) -> Result<(), Refusal> {
        self.0.sort_by_key(|it| it.kind);
        for it in &mut self.0 {
            let made = it.make(switch, (all, search), reopener);
            it.new = Some(made.map_err(|why| it.refuse(switch, all, &why))?);
        }
        // Whatever comes later is in the new queues too.
        self.0
            .iter()
            .try_for_each(|it| it.check_queue().map_err(|why| it.refuse(switch, all, &why)))
    }

    /// The `reopener` must have [found](Reopener::seats) their files, and no process can open those of the view any more.
    pub fn open_pipes(&mut self, reopener: &Reopener<'_>) -> io::Result<()> {
        let mut ends = Vec::from_iter(self.0.iter_mut().filter(|it| matches!(it.kind, Kind::PipeEnd(_))));
        ends.sort_by_key(|it| pipe_ends::turn_of(&it.old));
        let mut stand_ins = Vec::new();
        for it in ends {
            it.check_queue()?;
            let file = reopener.pipes.get(&(it.all[0].process, it.all[0].number));
            let new = pipe_ends::like(file.ok_or(io::ErrorKind::NotFound)?, &it.old)?;
            stand_ins.push(it.new.replace(New::Open(new)));
        }
        Ok(())
    }

    /// Adds what this process gets.
    pub fn seat(&self, host: i32, seats: &mut Seats) -> io::Result<()> {
        for it in self.0.iter().filter(|it| it.of(host).next().is_some()) {
            let new = match it.new.as_ref().ok_or(io::ErrorKind::NotFound)? {
                New::Open(new) => new,
                New::Listener(new, _) => {
                    let first = it.listener().filter(|it| it.process == host);
                    seats.listens.extend(first.map(|it| (it.number, new.backlog)));
                    &new.socket
                }
            };
            for descriptor in it.of(host) {
                let flags = OFlags::from_bits_retain(descriptor.info().ok_or(io::ErrorKind::NotFound)?.flags);
                let seat = Seat::Open(new.try_clone()?);
                seats
                    .descriptors
                    .push((descriptor.number, flags.contains(OFlags::CLOEXEC), seat));
            }
            seats.polled.extend(it.entries(host)?);
        }
        Ok(())
    }

    /// The processes are about to get their seats. Without this, the old listeners get their names back.
    pub fn commit(self, volume: &VolumeMount) {
        for it in self.0 {
            if let (Kind::Listener(node), Some(New::Listener(mut new, within))) = (it.kind, it.new) {
                new.keep();
                volume.listeners.note_renewed(node, within);
            }
        }
    }
}

impl Renewal {
    fn of(&self, host: i32) -> impl Iterator<Item = &Descriptor> {
        self.all.iter().filter(move |it| it.process == host)
    }

    /// A descriptor of the process that callers are to see by SO_PEERCRED: the present one, or else another of its user.
    fn listener(&self) -> Option<&Descriptor> {
        let seen = socket_peercred(&self.old).ok()?;
        let has_ids = |it: &&Descriptor| {
            let status = ProcDir::process(it.process).status();
            status.is_ok_and(|it| (it.uids[1], it.gids[1]) == (seen.uid.as_raw(), seen.gid.as_raw()))
        };
        self.of(seen.pid.as_raw_nonzero().get()).chain(&self.all).find(has_ids)
    }

    fn holder<'a>(&self, all: &'a Users) -> &'a User {
        let host = self.listener().unwrap_or(&self.all[0]).process;
        let found = all.iter().find(|it| it.1.host == host);
        &found.expect("only users have descriptors here").1
    }

    fn refuse(&self, switch: &Switch<'_>, all: &Users, why: &io::Error) -> Refusal {
        let what = match self.kind {
            Kind::Listener(_) => "a unix socket",
            Kind::PipeEnd(_) => "a named pipe",
            Kind::Instance => "an inotify instance",
        };
        switch.unfit(
            self.holder(all).pid,
            format!("has {what} there that cannot change: {why}"),
        )
    }

    fn check_queue(&self) -> io::Result<()> {
        // The writing end of a pipe is never readable.
        let is_filled = match self.kind {
            Kind::PipeEnd(_) => ioctl_fionread(&self.old) != Ok(0),
            Kind::Listener(_) | Kind::Instance => has_queue(&self.old),
        };
        match is_filled {
            true => Err(io::Error::other("its queue is not empty")),
            false => Ok(()),
        }
    }

    /// Fails if a process that is not stopped holds it too, because that process would keep the file of the view.
    fn check_holders(&self, all: &[Renewal]) -> io::Result<()> {
        let of_file = all.iter().filter(|it| it.kind == self.kind);
        let known = Vec::from_iter(of_file.flat_map(|it| it.all.iter().copied().chain(Descriptor::own(&it.old))));
        match holders::count(self.old.as_fd(), Access::Any, &known) {
            None | Some(Others::NONE) => Ok(()),
            Some(_) => Err(io::Error::other("a descriptor of it is in flight, or outside the nest")),
        }
    }

    fn check(&self, switch: &Switch<'_>, all: &Users, reopener: &Reopener<'_>) -> io::Result<()> {
        self.check_queue()?;
        if fcntl_getfl(&self.old)?.contains(OFlags::ASYNC) {
            return Err(io::Error::other("it sends signals"));
        } else if let Kind::PipeEnd(_) = self.kind {
            return Ok(());
        } else if let Kind::Listener(node) = self.kind {
            let within = reopener.within(&reopener.node(node)?)?;
            return match all.iter().flat_map(|it| &it.1.mounts).any(|it| it.part == within) {
                true => Err(io::Error::other("a sandbox has mounted its file")),
                false => Ok(()),
            };
        }
        // The server closes its own description of each file that changes to the plain directory.
        let mut marks = self.marks()?;
        marks.retain(|it| it.device == switch.volume.mounted.device && it.mask & WatchFlags::CLOSE_WRITE.bits() != 0);
        let written = BTreeSet::from_iter(all.iter().flat_map(|it| it.1.written()).filter(|_| !marks.is_empty()));
        let path = |node| std::fs::read_link(proc_fd(&reopener.node(node)?));
        let written = written.into_iter().map(path).collect::<io::Result<Vec<PathBuf>>>()?;
        for mark in marks.iter().filter(|_| !written.is_empty()) {
            let watched = path(mark.inode)?;
            if written.iter().any(|it| *it == watched || it.parent() == Some(&watched)) {
                return Err(io::Error::other(
                    "it would report the close of a file that is being written",
                ));
            }
        }
        Ok(())
    }

    fn marks(&self) -> io::Result<Vec<special::Mark>> {
        let Descriptor { thread, number, .. } = self.all[0];
        Ok(special::marks(
            &ProcDir::process(thread).text(&format!("fdinfo/{number}"))?,
        )?)
    }

    fn make(
        &self,
        switch: &Switch<'_>,
        (all, search): (&Users, &Search<'_>),
        reopener: &mut Reopener<'_>,
    ) -> io::Result<New> {
        let (user, old) = (self.holder(all), self.old.as_fd());
        let rights = rights_of(user.host)?;
        let node = match self.kind {
            Kind::Listener(node) => node,
            Kind::PipeEnd(node) => return pipe_ends::first_reader(&reopener.node(node)?, &self.old).map(New::Open),
            Kind::Instance => {
                let (process, device) = (ProcDir::process(user.host), switch.volume.mounted.device);
                let find = |it| reopener.node(it);
                return rewatch((old, &self.marks()?), (&process, &rights), device, find).map(New::Open);
            }
        };
        let file = reopener.node(node)?;
        let (within, (directory, name)) = (reopener.within(&file)?, reopener.place_for(user, &file, search)?);
        Rebound::new((old, &file), (directory, &name), (user.host, rights)).map(|it| New::Listener(it, within))
    }

    /// The entries for it in the epoll sets of a process, each with the descriptor of its set.
    fn entries(&self, host: i32) -> io::Result<Vec<(i32, special::Watch)>> {
        let (mut found, first) = (Vec::new(), self.all[0]);
        let is_set = |it: &Descriptor| {
            let is_anonymous = major(it.file.0) == 0 && it.kind != FileType::Socket;
            is_anonymous && std::fs::read_link(it.link()).is_ok_and(|it| it.as_os_str() == "anon_inode:[eventpoll]")
        };
        for set in holders::descriptors(host).filter(is_set) {
            let mut counts = BTreeMap::new();
            for entry in special::watches(&ProcDir::process(set.thread).text(&format!("fdinfo/{}", set.number))?)? {
                let nth = *counts.entry(entry.number).and_modify(|it| *it += 1).or_insert(0);
                let is_it = entry.inode == first.file.1
                    && is_watched_by(set.thread, set.number, entry.number, nth, (first.thread, first.number))?;
                if is_it && self.of(host).all(|it| it.number != entry.number) {
                    return Err(io::Error::other("an epoll set has a descriptor under a former number"));
                }
                found.extend(is_it.then_some((set.number, entry)));
            }
        }
        Ok(found)
    }
}
