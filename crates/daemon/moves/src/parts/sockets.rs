//! Internet sockets in a move. Their packets are held at the source from just before the freeze until the processes run again.

use crate::error::{ArrivalError, other};
use crate::parts::{Capture, Captured, DestinationPart, Outlook, Part, Rebuilt, Sent, SourcePart, Stopped};
use crate::payload::FrozenProcess;
use crate::records::{Left, WaitingProcess};
use crate::{Needs, namespace};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::{Blank, make_namespaces};
use dunlin_cluster::relocation::source::Plan;
use dunlin_nest::Nest;
use dunlin_network::datapath::Datapath;
use dunlin_network::sockets::arriving::Arriving;
use dunlin_network::sockets::error::LeaveError;
use dunlin_network::sockets::leaving::{EarlyLook, EarlyLooks, Leaving, Owner, PlannedSocket, Sealed, planned};
use dunlin_network::sockets::recovery::{self, SocketRecord};
use dunlin_network::sockets::windows::Windows;
use dunlin_peers::failure::log;
use dunlin_process::descriptors::Common;
use dunlin_process::descriptors::socket::{FrozenSocket, Socket};
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::obstacle::obstacle;
use dunlin_process::sockets_network::{SocketsNetwork, is_in_nest};
use dunlin_process::steps;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_sys::links;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::socket::FAMILY_V6;
use dunlin_tasks::Tasks;
use std::collections::BTreeMap;
use std::fs::File;
use std::mem::take;
use std::os::fd::{AsFd, OwnedFd};

pub(super) struct SocketsPart {
    here: Slot,
    nest: Nest,
    datapath: Datapath,
}

impl SocketsPart {
    pub(super) fn new(tasks: &Tasks, needs: &Needs) -> SocketsPart {
        SocketsPart {
            here: tasks.peers.own(),
            nest: tasks.nest.clone(),
            datapath: needs.network.datapath.clone(),
        }
    }
}

impl Part for SocketsPart {
    fn sleeps(&self) -> bool {
        true
    }

    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            nest: self.nest.clone(),
            datapath: self.datapath.clone(),
            plan: *plan,
            network: SocketsNetwork::default(),
            planned: Vec::new(),
            sealed: Sealed::default(),
            early: EarlyLooks::default(),
            leaving: Leaving::default(),
            windows: None,
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(AtDestination {
            is_from_checkpoint: id.source == self.here,
            windows: None,
            nest: self.nest.clone(),
            datapath: self.datapath.clone(),
            arriving: Arriving::default(),
            network: SocketsNetwork::default(),
            own_network: None,
            member: None,
            frozen: Vec::new(),
            unrecorded: BTreeMap::new(),
            kept: Vec::new(),
        })
    }
}

struct AtSource {
    nest: Nest,
    datapath: Datapath,
    plan: Plan,
    network: SocketsNetwork,
    planned: Vec<PlannedSocket>,
    sealed: Sealed,
    early: EarlyLooks,
    leaving: Leaving,
    /// The receive windows to close if the program falls asleep. A move has none.
    windows: Option<Windows>,
}

impl AtSource {
    /// Finds the network of the sockets, and its datapath. Sockets that were opened since an earlier call must be there too.
    fn choose_network(&mut self, sources: &[&Source]) -> Result<(), CaptureError> {
        let plans = Vec::from_iter(sources.iter().map(|source| &source.plan));
        if !self.network.admit_all(&plans).is_empty() {
            return Err(CaptureError::Changed(
                "a socket was opened in a second network namespace",
            ));
        }
        let Some(id) = self.network.id() else {
            return Ok(());
        };
        let is_member = |source: &&&Source| source.plan.image.traits.own_network() == Some(id);
        let Some(member) = sources.iter().find(is_member) else {
            self.leaving.use_network_of(self.nest.init_pid());
            return Ok(());
        };
        self.leaving.use_network_of(member.host);
        let failed = |source: std::io::Error| CaptureError::Kernel {
            what: "opening its private network",
            source: source.into(),
        };
        self.datapath = match member.plan.image.traits.private_address() {
            Some(_) if self.datapath.is_scoped() => return Ok(()),
            Some(address) => {
                let network = File::open(ProcDir::process(member.host).path("ns/net")).map_err(failed)?;
                self.datapath.of_private(network.as_fd(), address).map_err(failed)?
            }
            None => Datapath::NONE,
        };
        Ok(())
    }
}

impl SourcePart for AtSource {
    fn prepare(&mut self, outlook: &Outlook<'_>) -> Result<usize, CaptureError> {
        let hosts;
        (self.planned, hosts) = planned(outlook.examined.iter().copied().map(owner));
        self.choose_network(&outlook.examined)?;
        if self.planned.iter().any(|(.., socket)| socket.listening) {
            self.datapath.load_porter();
        }
        if outlook.are_running {
            self.leaving.watch_ports(&self.planned)?;
        }
        if let Some(cgroup) = self.nest.cgroup().filter(|_| outlook.are_running) {
            // A new child may have the sockets, too.
            self.sealed = Sealed::new(cgroup, &self.planned, hosts, outlook.is_complete);
        }
        // The freeze needs a copy of each socket.
        Ok(self.planned.len())
    }

    fn hold(&mut self, running: &[Source]) -> Result<(), CaptureError> {
        let (datapath, by) = (&self.datapath, self.plan.move_id);
        if !running.is_empty() {
            self.leaving.hold_ports(datapath, by, &self.planned)?;
        }
        let held = self.planned.iter().map(|(key, .., socket)| (*key, socket.clone()));
        Ok(self.leaving.hold(datapath, by, held).map_err(LeaveError::from)?)
    }

    /// The capture holds the sockets that no plan had.
    fn join(&mut self, _: &[Source]) -> Result<(), CaptureError> {
        Ok(())
    }

    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        // The seals end here, because they would slow down the calls that follow.
        let sealed = take(&mut self.sealed).close();
        let (early, captured) = EarlyLook::at(&self.datapath, &self.planned, &sealed).beside(|| rest(stopped));
        self.early = early;
        captured
    }

    fn captured(&mut self, stopped: &Stopped<'_, '_>, _: &mut [FrozenProcess]) -> Result<(), CaptureError> {
        let owners = Vec::from_iter(stopped.processes.iter().map(|frozen| owner(&frozen.source)));
        Ok(self.leaving.note_in_flight(&owners, stopped.in_flight)?)
    }

    fn parked(&mut self, stopped: &[Frozen], captured: &mut Captured) -> Result<(), CaptureError> {
        let early = take(&mut self.early);
        if have_sockets(stopped) {
            self.choose_network(&Vec::from_iter(stopped.iter().map(|frozen| &frozen.source)))?;
            let owners: Vec<Owner<'_>> = stopped.iter().map(|frozen| owner(&frozen.source)).collect();
            captured.sockets = self
                .leaving
                .capture(&self.datapath, self.plan.move_id, &owners, early)?;
            if self.plan.destination == self.plan.move_id.source {
                self.windows = self.leaving.windows(&captured.sockets)?;
            }
        }
        let belongings = self.leaving.belongings(&self.datapath, self.plan.move_id);
        captured.network = belongings.map_err(LeaveError::from)?;
        steps::mark("sockets");
        Ok(())
    }

    fn recover(&mut self, _: &[Left]) {
        self.leaving = Leaving::take_up(&self.datapath, self.plan.move_id);
    }

    fn abort(&mut self) {
        // A copy of a socket would keep its connection open after the program's close(2).
        (self.sealed, self.early) = Default::default();
        self.leaving.put_back(&self.datapath);
    }

    fn thawed(&mut self) {
        self.leaving.release(&self.datapath);
    }

    fn is_awaited(&self, stopped: &[Frozen]) -> bool {
        have_sockets(stopped) || self.datapath.is_scoped()
    }

    fn commit(&mut self, _: &[Frozen]) {
        self.windows.take().iter().for_each(Windows::close);
        self.leaving.leave(&self.datapath);
    }

    fn resumed(&mut self) {
        self.leaving.hand_over(&self.datapath, self.plan.destination);
    }
}

struct AtDestination {
    is_from_checkpoint: bool,
    /// The receive windows to open when a sleeping program runs again.
    windows: Option<Windows>,
    nest: Nest,
    datapath: Datapath,
    arriving: Arriving,
    network: SocketsNetwork,
    /// The namespace of all its sockets, unless that is the nest's.
    own_network: Option<File>,
    /// The PID on the machine of a process in its private network, if it has one.
    member: Option<i32>,
    frozen: Vec<FrozenSocket>,
    /// The indexes of those that no record has yet, by key.
    unrecorded: BTreeMap<u64, usize>,
    /// The sockets that an earlier daemon has rebuilt, with the PID on the machine of their process.
    kept: Vec<(i32, Vec<SocketRecord>)>,
}

impl AtDestination {
    /// Notes the network of a socket that is made next. No datapath serves a namespace with only a loopback device.
    fn admit(&mut self, socket: &Socket, common: &Common) -> Result<(), ArrivalError> {
        if !self.network.admits(socket.network) {
            return Err(other("its sockets are in two network namespaces"));
        }
        if let (None, Some(own)) = (&self.own_network, common.namespace(socket.network)) {
            self.own_network = Some(own.try_clone()?);
            self.datapath = Datapath::NONE;
        }
        Ok(())
    }

    fn network(&self) -> std::io::Result<OwnedFd> {
        Ok(match &self.own_network {
            Some(own) => own.try_clone()?.into(),
            None => namespace(&self.nest, "net")?.into(),
        })
    }
}

impl DestinationPart for AtDestination {
    /// Those that the process shares with an earlier one exist already.
    fn prepare(&mut self, plan: &ProcessPlan, common: &mut Common) -> Result<(), ArrivalError> {
        let traits = &plan.image.traits;
        if let Some(address) = traits.private_address()
            && let Some(own) = traits.own_network().and_then(|id| common.namespace(id))
            && !self.datapath.is_scoped()
        {
            self.datapath = self.datapath.join_private(own.as_fd(), address)?;
            self.own_network = Some(own.try_clone()?);
        }
        let sockets = || plan.image.files.sockets();
        if sockets().next().is_none() {
            return Ok(());
        }
        if sockets().any(|(_, socket)| socket.family == FAMILY_V6) && !links::has_ipv6("lo") {
            let why = "the kernel of the destination has no IPv6";
            let hint = "choose another node, or have the program use IPv4 alone";
            return Err(Box::new(obstacle(plan.image.lineage.pid, "network", "an IPv6 socket", why, hint)).into());
        }
        sockets().try_for_each(|(_, socket)| self.admit(socket, common))?;
        let network = self.network()?;
        let made = self
            .arriving
            .prepare(&self.datapath, network.as_fd(), sockets(), common);
        made.map_err(other)
    }

    fn freeze(&mut self, sent: &mut Sent<'_>, common: &mut Common) -> Result<(), ArrivalError> {
        for socket in sent.sockets.iter().filter_map(|frozen| frozen.changed.as_ref()) {
            // A process that has joined in the freeze gets its namespaces only after this.
            let mut plans = sent.processes.iter().map(|(plan, _)| *plan);
            if self.network.id().is_none()
                && let Some(plan) = plans.find(|plan| !is_in_nest(plan, socket))
            {
                make_namespaces(plan, common)?;
            }
            self.admit(socket, common)?;
        }
        self.frozen = take(&mut sent.sockets);
        if let Some(belongings) = &sent.network {
            self.datapath.take_belongings(belongings).map_err(other)?;
        }
        self.unrecorded = self.frozen.iter().map(|it| it.key).zip(0..).collect();
        if !self.frozen.is_empty() || !self.arriving.is_empty() {
            let network = self.network()?;
            let rebuilt = self
                .arriving
                .rebuild(&self.datapath, network.as_fd(), &self.frozen, common);
            rebuilt.map_err(other)?;
            if self.is_from_checkpoint {
                let all = self.frozen.iter();
                let described = all.filter_map(|frozen| Some((self.arriving.socket(frozen.key)?.0, frozen)));
                self.windows = Windows::of(network.as_fd(), described)?;
            }
        }
        steps::mark("sockets");
        Ok(())
    }

    fn verify(&self) -> Result<(), String> {
        self.arriving.verify(&self.frozen)
    }

    fn complete(&mut self, process: &Rebuilt<'_>, record: &mut WaitingProcess) -> Result<(), ArrivalError> {
        if process.essence.traits.private_address().is_some() {
            record.has_private_network = true;
            self.member.get_or_insert(record.host);
        }
        if self.unrecorded.is_empty() {
            return Ok(());
        }
        let first = |key| self.frozen.get(self.unrecorded.remove(&key)?);
        record.sockets = recovery::kept(&self.arriving, first, process.blank.files())?;
        if self.own_network.is_some() && !self.datapath.is_scoped() {
            record.sockets.iter_mut().for_each(|it| it.endpoints.clear());
        }
        Ok(())
    }

    fn recover(&mut self, process: &WaitingProcess) {
        if process.has_private_network && self.member.is_none() {
            self.member = Some(process.host);
            let found = self.datapath.of_member(process.host);
            log(
                "opening a private network",
                found.map(|it| self.datapath = it.unwrap_or(Datapath::NONE)),
            );
        }
        self.kept.push((process.host, process.sockets.clone()));
    }

    fn commit(&mut self, _: &[Blank]) {
        if let Some(member) = self.member {
            log(
                "steering a private network",
                self.datapath.settle(member).map_err(std::io::Error::other),
            );
        }
        self.arriving.speak(&self.datapath);
        self.windows.take().into_iter().for_each(Windows::open);
        for (host, sockets) in &self.kept {
            let spoken = recovery::speak(&self.datapath, *host, sockets);
            log("letting sockets of an earlier daemon go on", spoken);
        }
        steps::mark("sockets and signals");
    }

    fn running(&mut self) {
        self.arriving.let_go();
    }

    fn is_awaited(&self) -> bool {
        !self.frozen.is_empty() || self.member.is_some()
    }
}

fn have_sockets(stopped: &[Frozen]) -> bool {
    stopped
        .iter()
        .any(|it| it.source.plan.image.files.sockets().next().is_some())
}

/// A process as the owner of sockets.
pub(crate) fn owner(source: &Source) -> Owner<'_> {
    Owner {
        pid: source.pid,
        host: source.host,
        files: &source.plan.image.files,
    }
}
