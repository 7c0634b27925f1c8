//! Lets the machine's output rules decide on the first packets of programs (bpf/output.h).
//!
//! The rules of the program's own machine decide first. If the packet will leave the cluster at another node, that node's
//! rules decide too. Without a verdict, a packet does not leave.

use crate::datapath::{Datapath, Inner};
use dunlin_peers::failure::invalid;
use dunlin_peers::timers::{self, Timer};
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_proto::endpoint::Proto;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::steer::ipsec::{self, Policy};
use dunlin_sys::steer::output::{Question, Refusal, Verdict, Way};
use dunlin_sys::steer::trial::{Attempt, MAX_PAYLOAD, Opening, Outcome, Outlet, Trials};
use dunlin_sys::steer::{Name, RESOLVER, Tables};
use dunlin_sys::tap::{HEADER_BYTES, MAX_PACKET_BYTES, Tap};
use rustix::event::PollFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// How many packets can wait in the lobby, and as many for the verdict of another node.
pub(super) const WAITING_PACKETS: u32 = 2048;
/// How many packets are judged together. Those of one flow share a trial, and all share a request to another node.
const BATCH: usize = 64;
/// How long a packet waits for a daemon. After that, its sender has repeated it or given up.
const WAITS_FOR: Duration = Duration::from_secs(3);
/// How soon the thread of an idle lobby notices that its datapath is gone.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Programs choose how often they send, so they must not choose how much is logged.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The lobby of a node, and what its trials must know of the machine.
pub(super) struct Lobby {
    tap: Tap,
    /// An error keeps all first packets in.
    trials: io::Result<Trials>,
    /// The index of a gateway's device to the world; 0 on other nodes.
    outside_if: AtomicU32,
    policies: Mutex<Vec<Policy>>,
    last_warning: Mutex<Option<Instant>>,
}

/// Asks a node whether its machine lets these packets out, which programs of another node send through it.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckOutput {
    is_gateway: bool,
    attempts: Vec<Attempt>,
}

request!(CheckOutput, "check output", Vec<Verdict>);

/// The packets of one socket to one destination that have come together, in order.
struct Waiting {
    question: Question,
    attempt: Attempt,
    packets: Vec<Vec<u8>>,
}

impl Lobby {
    pub fn new(tap: OwnedFd, tables: &Tables) -> Lobby {
        let trials = Trials::open(tables);
        if let Err(why) = &trials {
            tracing::warn!(
                "programs open no connection to the world, for the machine's firewall cannot be asked: {why}"
            );
        }
        Lobby {
            tap: Tap::from_fd(tap),
            trials,
            outside_if: AtomicU32::new(0),
            policies: Mutex::default(),
            last_warning: Mutex::default(),
        }
    }

    /// Follows the machine: its device to the world, and its IPsec policies for these addresses.
    pub fn follow(&self, tables: &Tables, outside_if: u32, addresses: &[IpAddr]) -> io::Result<()> {
        self.outside_if.store(outside_if, Ordering::Relaxed);
        let policies = ipsec::policies()?;
        tables.set_protected(&policies, addresses)?;
        *lock(&self.policies) = policies;
        Ok(())
    }

    /// Writes packets back with their verdict.
    fn dismiss(&self, waiting: Waiting, verdict: Verdict) {
        for mut packet in waiting.packets {
            if waiting.question.answer(&mut packet[HEADER_BYTES..], verdict)
                && let Err(error) = self.tap.send(&packet)
            {
                tracing::debug!(%error, "a first packet is lost");
            }
        }
    }

    fn warn(&self, attempt: &Attempt, why: &dyn std::fmt::Display) {
        let mut last = lock(&self.last_warning);
        if last.is_none_or(|last| last.elapsed() > WARN_EVERY) {
            *last = Some(Instant::now());
            tracing::warn!(
                "a program of user {} does not reach {}: {why}",
                attempt.user,
                attempt.to
            );
        }
    }

    /// The verdict on a packet that will not pass the machine's stack itself, so that nothing can divert it.
    fn verdict(&self, attempt: &Attempt, outcome: io::Result<Outcome>) -> Verdict {
        // The kernel looks for a policy again after source NAT, which is later than the end of a trial.
        let is_protected = |from| {
            lock(&self.policies)
                .iter()
                .any(|policy| policy.covers(from, attempt.to.ip()))
        };
        match outcome {
            Ok(Outcome::Sent) => Verdict::Pass,
            Ok(Outcome::Translated(from)) if !is_protected(from) => Verdict::Pass,
            Ok(Outcome::Translated(_) | Outcome::Diverted) => {
                self.warn(
                    attempt,
                    &"the machine's NAT rules or IPsec divert that, and programs cannot follow",
                );
                Verdict::Refuse(Refusal::Prohibited)
            }
            Ok(Outcome::Dropped) => Verdict::Drop,
            Ok(Outcome::Rejected(refusal)) => Verdict::Refuse(refusal),
            Ok(Outcome::NoRoute) => Verdict::Refuse(Refusal::Network),
            Err(error) => {
                self.warn(attempt, &format_args!("asking the machine's firewall: {error}"));
                Verdict::Drop
            }
        }
    }
}

impl Datapath {
    /// Starts the threads that serve the lobby, in the calling thread's network namespace. `ask` brings a request to another
    /// node's [`Datapath::check_output`].
    pub fn serve_lobby(
        &self,
        ask: impl Fn(Slot, &CheckOutput) -> Option<Vec<Verdict>> + Send + 'static,
    ) -> io::Result<()> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let bell = inner.lobby.tap.as_fd().try_clone_to_owned()?;
        // A silent node must not hold up the packets that leave here.
        let (to_exits, for_exits) = sync_channel(WAITING_PACKETS as usize);
        let weak = Arc::downgrade(inner);
        timers::spawn("exits", move || ask_exits(&weak, &for_exits, ask))?;
        let weak = Arc::downgrade(inner);
        timers::spawn("lobby", move || {
            if let Err(error) = serve(&weak, &bell, &to_exits) {
                tracing::error!(%error, "programs open no connection to the world until the daemon restarts");
            }
        })
    }

    /// The verdicts of this machine's rules on packets that come from another node.
    pub fn check_output(&self, request: &CheckOutput) -> Vec<Verdict> {
        let Some(inner) = &self.0 else { return Vec::new() };
        let judge = |attempt| match request.is_gateway {
            true => inner.judge_as_gateway(attempt),
            false => inner.judge_at(attempt, Outlet::default()),
        };
        request.attempts.iter().map(judge).collect()
    }
}

pub(super) fn serve_peers(inner: &Arc<Inner>, handlers: &mut RequestHandlers) {
    handlers.add(inner, |inner, _, request: CheckOutput| {
        if request.attempts.len() > BATCH {
            return invalid(
                "too many packets in one request".to_owned(),
                "all nodes need the same version",
            );
        }
        Ok(Datapath(Some(inner.clone()), None).check_output(&request))
    });
}

/// Serves the lobby, and follows the machine's IPsec policies.
pub(super) fn start(inner: &Arc<Inner>, peers: &Arc<Peers>) -> io::Result<()> {
    let peers = Arc::downgrade(peers);
    let ask = move |exit, request: &CheckOutput| peers.upgrade()?.ask_within(exit, request, WAITS_FOR).ok();
    Datapath(Some(inner.clone()), None).serve_lobby(ask)?;
    let Some(changes) = ipsec::changes()? else {
        return Ok(());
    };
    let timer = Timer::new("ipsec").woken_by_input(changes.try_clone()?);
    timer.run(inner, move |inner| {
        while matches!(rustix::io::read(&changes, &mut [0; 1]), Ok(_) | Err(Errno::NOBUFS)) {}
        if let Err(error) = inner.follow_machine() {
            tracing::warn!(%error, "the nest's network does not follow the machine's IPsec policies");
        }
    })
}

fn serve(inner: &Weak<Inner>, bell: &OwnedFd, to_exits: &SyncSender<Waiting>) -> io::Result<()> {
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    loop {
        dunlin_sys::poll::until(bell, PollFlags::IN, Instant::now() + LOOK_EVERY)?;
        let Some(inner) = inner.upgrade() else { return Ok(()) };
        for waiting in inner.next_batch(&mut buffer)? {
            let verdict = inner.judge(&waiting);
            let is_for_world = matches!(waiting.question.way, Way::ByPortal | Way::ByGateway);
            if verdict == Verdict::Pass && is_for_world && waiting.question.hop != inner.own.0 {
                // A full queue loses packets, as that of any device does.
                let _ = to_exits.try_send(waiting);
            } else {
                inner.lobby.dismiss(waiting, verdict);
            }
        }
    }
}

/// Asks the nodes at which packets will leave the cluster.
fn ask_exits(inner: &Weak<Inner>, queue: &Receiver<Waiting>, ask: impl Fn(Slot, &CheckOutput) -> Option<Vec<Verdict>>) {
    while let Ok(first) = queue.recv() {
        let mut by_exit = BTreeMap::<_, Vec<Waiting>>::new();
        for waiting in [first].into_iter().chain(queue.try_iter()).take(BATCH) {
            let exit = (Slot(waiting.question.hop), waiting.question.way == Way::ByGateway);
            by_exit.entry(exit).or_default().push(waiting);
        }
        for ((exit, is_gateway), batch) in by_exit {
            let attempts = batch.iter().map(|waiting| waiting.attempt.clone()).collect();
            let verdicts = ask(exit, &CheckOutput { is_gateway, attempts });
            let Some(inner) = inner.upgrade() else { return };
            let Some(verdicts) = verdicts else {
                inner.lobby.warn(
                    &batch[0].attempt,
                    &format_args!("{exit}, by which it leaves, does not answer"),
                );
                // Each of those that have come meanwhile would wait as long.
                queue.try_iter().take(WAITING_PACKETS as usize).for_each(drop);
                continue;
            };
            for (waiting, verdict) in batch.into_iter().zip(verdicts) {
                inner.lobby.dismiss(waiting, verdict);
            }
        }
    }
}

impl Inner {
    /// Reads what is in the lobby.
    fn next_batch(&self, buffer: &mut [u8]) -> io::Result<Vec<Waiting>> {
        let mut batch: Vec<Waiting> = Vec::new();
        for _ in 0..BATCH {
            let Some(length) = self.lobby.tap.receive(buffer)? else {
                break;
            };
            let packet = &buffer[..length];
            let frame = packet.get(HEADER_BYTES..).unwrap_or_default();
            let Some(question) = self
                .tables
                .question(frame)?
                .filter(|question| question.age <= WAITS_FOR)
            else {
                continue;
            };
            let identity = |question: &Question| (question.socket, question.flow);
            match batch
                .iter_mut()
                .find(|waiting| identity(&waiting.question) == identity(&question))
            {
                Some(waiting) => waiting.packets.push(packet.to_vec()),
                None => batch.extend(attempt(&question, frame).map(|attempt| Waiting {
                    question,
                    attempt,
                    packets: vec![packet.to_vec()],
                })),
            }
        }
        Ok(batch)
    }

    /// The verdict of this machine's rules on packets of its own programs.
    fn judge(&self, Waiting { question, attempt, .. }: &Waiting) -> Verdict {
        let is_here = question.hop == self.own.0;
        match question.way {
            Way::ByGateway if is_here => self.judge_as_gateway(attempt),
            Way::ByPortal if attempt.to.ip() == RESOLVER => match crate::names::machines_server() {
                Some(server) => self.judge_for_machine(attempt, server.into()),
                None => Verdict::Refuse(Refusal::Host),
            },
            Way::ByPortal if is_here && question.device == 0 => self.judge_for_own_address(attempt),
            Way::ByPortal if is_here => {
                let device = question.device;
                self.judge_at(attempt, Outlet { device, source: None })
            }
            Way::ByGateway | Way::ByPortal => self.judge_for_other_exit(attempt),
            Way::ToLoopback => self.judge_for_machine(attempt, Ipv4Addr::LOCALHOST.into()),
            Way::ToMachine if is_here => self.judge_for_machine(attempt, attempt.to.ip()),
            Way::ToMachine => {
                let members = self.members.table();
                let machine = members.nodes.iter().find(|node| node.slot.0 == question.hop);
                machine.map_or(Verdict::Refuse(Refusal::Host), |machine| {
                    self.judge_for_machine(attempt, machine.address.ip().to_canonical())
                })
            }
        }
    }

    fn judge_at(&self, attempt: &Attempt, outlet: Outlet) -> Verdict {
        let Ok(trials) = &self.lobby.trials else {
            return Verdict::Refuse(Refusal::Prohibited);
        };
        let mut outcome = trials.make(attempt, outlet);
        // A socket that is bound to a device misses what the loopback device tells: the rejection of a datagram of IPv4, and a
        // redirection of IPv6. The packet stays refused, and a free socket finds the reason.
        let lacks_reason = match outcome {
            Ok(Outcome::Rejected(Refusal::Prohibited)) => attempt.to.is_ipv4(),
            Ok(Outcome::Dropped) => attempt.to.is_ipv6(),
            _ => false,
        };
        if lacks_reason
            && outlet.device != 0
            && let Ok(reason @ (Outcome::Rejected(_) | Outcome::Diverted)) =
                trials.make(attempt, Outlet { device: 0, ..outlet })
        {
            outcome = Ok(reason);
        }
        self.lobby.verdict(attempt, outcome)
    }

    /// Also judges a packet without a route, which no trial diverts.
    fn judge_for_own_address(&self, attempt: &Attempt) -> Verdict {
        let Ok(trials) = &self.lobby.trials else {
            return Verdict::Refuse(Refusal::Prohibited);
        };
        let is_own = || {
            let all = dunlin_sys::links::devices().unwrap_or_default();
            all.iter().any(|device| device.addresses.contains(&attempt.to.ip()))
        };
        match trials.make(attempt, Outlet::default()) {
            Ok(Outcome::Diverted) if attempt.opening != Opening::Ping && is_own() => Verdict::Divert,
            outcome => self.lobby.verdict(attempt, outcome),
        }
    }

    fn judge_as_gateway(&self, attempt: &Attempt) -> Verdict {
        let device = self.lobby.outside_if.load(Ordering::Relaxed);
        if device == 0 {
            return Verdict::Drop;
        }
        let addresses = lock(&self.outside).wanted.addresses.clone();
        let source = addresses.into_iter().find(|own| own.is_ipv6() == attempt.to.is_ipv6());
        self.judge_at(attempt, Outlet { device, source })
    }

    /// This machine needs no route for a packet that leaves at another node. But its rules count.
    fn judge_for_other_exit(&self, attempt: &Attempt) -> Verdict {
        let Ok(trials) = &self.lobby.trials else {
            return Verdict::Refuse(Refusal::Prohibited);
        };
        let mut outcome = trials.make(attempt, Outlet::default());
        if matches!(outcome, Ok(Outcome::NoRoute)) {
            let link = lock(&self.link).index;
            outcome = trials.make_without_route(attempt, link, self.inside.v6);
        }
        match outcome {
            Ok(Outcome::NoRoute) => Verdict::Pass,
            outcome => self.lobby.verdict(attempt, outcome),
        }
    }

    /// Judges a packet for `NODE.dunlin.internal` like one for the address at which this machine's processes reach that
    /// service. It stays in the cluster, and will pass that machine's NAT rules.
    fn judge_for_machine(&self, attempt: &Attempt, address: IpAddr) -> Verdict {
        let Ok(trials) = &self.lobby.trials else {
            return Verdict::Refuse(Refusal::Prohibited);
        };
        let attempt = Attempt {
            to: SocketAddr::new(address, attempt.to.port()),
            ..attempt.clone()
        };
        // `machine_connect4` would lead a socket without an address into the nests.
        let source = Some(address).filter(IpAddr::is_loopback);
        match trials.make(&attempt, Outlet { device: 0, source }) {
            Ok(Outcome::Translated(_) | Outcome::Diverted) => Verdict::Pass,
            outcome => self.lobby.verdict(&attempt, outcome),
        }
    }
}

fn attempt(question: &Question, frame: &[u8]) -> Option<Attempt> {
    let Name { proto, peer, .. } = question.flow;
    let mut to = peer?;
    let mut payload: &[u8] = &[];
    let opening = match Proto::from_number(proto) {
        Some(Proto::Tcp) => Opening::Tcp,
        Some(Proto::Udp) => {
            payload = frame.get(question.payload..).unwrap_or_default();
            Opening::Udp
        }
        None => {
            to.set_port(0);
            Opening::Ping
        }
    };
    Some(Attempt {
        opening,
        to,
        user: question.user,
        group: question.group,
        payload: payload[..payload.len().min(MAX_PAYLOAD)].to_vec(),
    })
}
