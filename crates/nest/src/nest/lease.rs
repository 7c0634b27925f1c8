//! The leases that init holds and gives, and the fence: the control group of the processes that other nodes know of.

use super::Nest;
use super::failure::{expect_done, unexpected};
use crate::cgroup::{ENTANGLED, processes};
use crate::wire::{Answer, Request};
use dunlin_cluster::lease::{Plan, Silence};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Secret;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeSet;
use std::io;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

impl Nest {
    /// Has init send and answer beats on this socket.
    pub fn begin_beats(&self, slot: Slot, secret: Secret, socket: &UdpSocket) -> io::Result<()> {
        let group = self.entangled()?;
        match std::fs::create_dir(&group) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let fence = std::fs::File::options().write(true).open(group.join("cgroup.freeze"))?;
        let request = Request::BeginBeats { slot, secret };
        let nest = std::fs::File::open(self.group(None)?)?;
        let fds = [socket.as_fd(), fence.as_fd(), nest.as_fd()];
        let reply = self.0.connection.ask(request, &fds)?;
        expect_done(reply.answer)
    }

    /// Tells init of a new view.
    pub fn adopt_plan(&self, plan: Plan) -> io::Result<()> {
        self.done(Request::AdoptPlan(plan))
    }

    /// Tells init that this node has accepted a view in a vote, and does not know whether it was decided.
    pub fn accepted_view(&self) -> io::Result<()> {
        self.done(Request::AcceptedView)
    }

    /// Has init refuse leases to nodes until the next view. Returns those that it refuses: it has not answered them of late, or
    /// `is_known`, because an earlier init has refused them already.
    pub fn refuse_leases(&self, view: u64, nodes: Vec<Slot>, is_known: bool) -> io::Result<Vec<Slot>> {
        let request = Request::Refuse { view, nodes, is_known };
        match self.0.connection.ask(request, &[])?.answer {
            Answer::Refused(nodes) => Ok(nodes),
            other => Err(unexpected(other)),
        }
    }

    /// What this node as a voter can say about these nodes, in this order.
    pub fn silence(&self, nodes: Vec<Slot>) -> io::Result<Vec<Silence>> {
        match self.0.connection.ask(Request::Silence(nodes), &[])?.answer {
            Answer::Silences(silences) => Ok(silences),
            other => Err(unexpected(other)),
        }
    }

    /// Whether init has stopped the processes behind the fence, because this node has lost its lease.
    pub fn is_fenced(&self) -> io::Result<bool> {
        is_closed(&self.entangled()?)
    }

    /// The processes behind the fence, each by its PID on this machine and in the nest.
    pub fn fenced(&self) -> io::Result<Vec<(i32, Pid)>> {
        let each: io::Result<Vec<_>> = self.fences()?.iter().map(|fence| processes(fence)).collect();
        let in_nest = |host: i32| {
            let status = ProcDir::process(host).status().ok()?;
            status.ns_pids.get(1).copied().map(Pid)
        };
        let hosts = each?.into_iter().flatten();
        Ok(hosts.filter_map(|host| Some((host, in_nest(host)?))).collect())
    }

    /// The processes that init has stopped, because this node has lost its lease. The other nodes may have called them dead.
    pub fn stopped_by_fence(&self) -> io::Result<BTreeSet<Pid>> {
        match self.is_fenced()? {
            true => Ok(self.fenced()?.into_iter().map(|(_, pid)| pid).collect()),
            false => Ok(BTreeSet::new()),
        }
    }

    fn entangled(&self) -> io::Result<PathBuf> {
        Ok(self.group(None)?.join(ENTANGLED))
    }
}

pub(super) fn is_closed(fence: &Path) -> io::Result<bool> {
    match std::fs::read_to_string(fence.join("cgroup.freeze")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        text => Ok(text?.trim() == "1"),
    }
}
