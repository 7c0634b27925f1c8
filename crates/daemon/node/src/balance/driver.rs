//! Drives the state machine: measures once a second, asks other nodes, and moves what they take.

use super::units::{History, KNOWN_FOR, Past, Unit, first_of, past_of};
use super::{Balance, verdicts};
use dunlin_cluster::balance::{Action, FULL, LoadOffer, OfferReply, Reason, SHORT};
use dunlin_moves::{Asker, MoveOutcome, Report};
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers::Timer;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::{MoveMode, MoveReport, MoveRequest, Obstacle, WaitFor};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::load::{Balancing, NodeLoad};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const EVERY: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// The kind of the obstacle that stands for a move which has failed without one.
const FAILED: &str = "move";

/// Asks a node whether a program may come. The reply is `None` if the node takes nobody.
#[derive(Debug, Serialize, Deserialize)]
struct MayCome {
    offer: LoadOffer,
    past: Past,
    /// The group of programs from which it wants to be apart.
    #[serde(default)]
    apart: Option<String>,
}

request!(MayCome, "may come", Option<OfferReply>);

/// Tells a node that a program which it has agreed to take has come, or does not come.
#[derive(Debug, Serialize, Deserialize)]
struct Settled {
    pid: Pid,
    #[serde(default = "yes")]
    has_come: bool,
}

fn yes() -> bool {
    true
}

request!(Settled, "settled", ());

/// How the balancer or a drain moves a program.
#[derive(Debug, Clone, Copy, Default)]
pub struct MoveTerms {
    /// When the pages travel. Without it, a mode is chosen for each program.
    pub mode: Option<MoveMode>,
    /// See [`MoveRequest::max_pause_ms`].
    pub max_pause_ms: Option<u32>,
}

impl MoveTerms {
    /// The request for a move that is over when the program runs on the other node.
    pub fn request(self, pid: Pid, tree: bool, to: &str) -> MoveRequest {
        MoveRequest {
            pid,
            to: to.into(),
            tree,
            mode: self.mode.unwrap_or_default(),
            is_auto: self.mode.is_none(),
            wait: WaitFor::Resumed,
            verify: false,
            leaves_files: false,
            max_pause_ms: self.max_pause_ms,
        }
    }
}

impl Balance {
    /// Starts to decide, once a second, unless balancing is off.
    pub fn begin(self: &Arc<Self>) -> io::Result<()> {
        let is_on = self.setting.when(|it| it.mode != Balancing::Off);
        Timer::new("balance").polls(EVERY, is_on).run(self, |balance| {
            if balance.mode() != Balancing::Off
                && let Err(error) = balance.step()
            {
                tracing::warn!(%error, "the load of this node cannot be measured");
            }
        })
    }

    pub(super) fn serve_offers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |balance, _, MayCome { offer, past, apart }| {
            if balance.mode() == Balancing::Off || balance.tasks.intake.is_closed() {
                return Ok(None);
            }
            if let Some(group) = apart
                && balance
                    .locator
                    .nodes_of_group(&group)
                    .map_err(nest_failure)?
                    .contains(&balance.tasks.config.name)
            {
                return Ok(None);
            }
            let answer = lock(&balance.machine).asked(balance.now(), &offer);
            if matches!(answer, Some(OfferReply::Granted { .. })) {
                let history = History {
                    known_at: Instant::now(),
                    past,
                };
                lock(&balance.histories).insert(offer.pid, history);
            }
            Ok(answer)
        });
        handlers.add(self, |balance, _, Settled { pid, has_come }| {
            let mut machine = lock(&balance.machine);
            match has_come {
                true => machine.settled(pid),
                false => machine.declined(pid),
            }
            Ok(())
        });
    }

    fn step(&self) -> io::Result<()> {
        // Only those that have come are known by it, and may be on their way.
        lock(&self.histories)
            .retain(|pid, history| history.known_at.elapsed() < KNOWN_FOR || self.tasks.residents.get(*pid).is_some());
        let (load, has_waited) = self.sample()?;
        let is_full = load.fullness() > FULL;
        let programs = match is_full || has_waited && load.pressure() > SHORT {
            true => self.programs(is_full)?,
            false => Vec::new(),
        };
        let actions = lock(&self.machine).sample(self.now(), load, &programs);
        if actions.is_empty() && !programs.is_empty() {
            self.verdicts.add(None, "sends nobody away", &state_of(load));
        }
        self.carry_out(actions);
        self.spread_news(load);
        Ok(())
    }

    /// Carries out what the state machine asks for, in this order. Questions and moves have threads, because they take time.
    fn carry_out(&self, actions: Vec<Action>) {
        for action in actions {
            let Some(balance) = self.me.upgrade() else { return };
            let work: Box<dyn FnOnce() + Send> = match action {
                Action::Ask(to, offer) => Box::new(move || balance.ask(to, offer)),
                // The next question must find this settled.
                Action::Decline(to, pid) => {
                    balance.settle(to, pid, false);
                    continue;
                }
                Action::Move(to, pid) => Box::new(move || balance.send(to, pid)),
            };
            if let Err(error) = dunlin_sys::threads::spawn("balance-act", work) {
                tracing::warn!(%error, "{action:?} is not carried out");
            }
        }
    }

    fn ask(&self, to: Slot, offer: LoadOffer) {
        let past = |program| past_of(program, Slot(self.tasks.config.slot));
        let past = lock(&self.machine).leaving(offer.pid).map_or_else(Past::default, past);
        let apart = self.group_of(offer.pid);
        let question = MayCome { offer, past, apart };
        let answer = self.tasks.peers.ask_within(to, &question, ANSWER_WITHIN);
        let answer = answer.ok().flatten();
        let name = self.tasks.peers.name(to);
        let (what, why) = match answer {
            Some(OfferReply::Granted { pressure }) => (
                format!("{name} takes it"),
                format!("{}, {} there with it", need(offer.reason), wanted(pressure)),
            ),
            Some(OfferReply::Worse { pressure }) => (
                format!("does not go to {name}"),
                format!("{}, {} there with it", need(offer.reason), wanted(pressure)),
            ),
            Some(OfferReply::Full { fullness }) => (
                format!("does not go to {name}"),
                format!("{} of the memory there would be in use", verdicts::percent(fullness)),
            ),
            None => (format!("does not go to {name}"), "it takes nobody now".into()),
        };
        self.verdicts.add(Some(offer.pid), &what, &why);
        let next = lock(&self.machine).answered(to, offer.pid, answer);
        self.carry_out(next);
    }

    fn settle(&self, to: Slot, pid: Pid, has_come: bool) {
        // If this is lost, the other node's promise ends by itself.
        let settled = Settled { pid, has_come };
        let _ = self.tasks.peers.ask_within(to, &settled, ANSWER_WITHIN);
    }

    fn send(&self, to: Slot, pid: Pid) {
        let name = self.tasks.peers.name(to);
        let mut has_gone = false;
        if self.mode() == Balancing::Advise {
            self.verdicts
                .add(Some(pid), &format!("would move to {name}"), "balancing only advises");
        } else {
            // While its memory is sent ahead, a program would go on growing here.
            let is_urgent = lock(&self.machine).reason(pid) == Some(Reason::Memory);
            let terms = MoveTerms {
                mode: is_urgent.then_some(MoveMode::Demand),
                max_pause_ms: None,
            };
            let (what, why) = match self.move_unit(pid, &name, terms) {
                Ok(MoveReport { mode, mode_reason, .. }) => {
                    has_gone = true;
                    let reason = mode_reason.unwrap_or_else(|| need(Reason::Memory));
                    (
                        format!("moved to {name}"),
                        format!("balancing is on; {mode} because {reason}"),
                    )
                }
                Err(obstacles) => (format!("could not move to {name}"), first_of(&obstacles)),
            };
            tracing::info!(%pid, "{what}: {why}");
            self.verdicts.add(Some(pid), &what, &why);
        }
        lock(&self.machine).moved(pid);
        self.settle(to, pid, has_gone);
    }

    /// Moves a process, or its tree if it is known that it cannot go alone. After a refusal, [`Balance::unit_of`] tells more.
    fn move_unit(&self, pid: Pid, to: &str, terms: MoveTerms) -> Result<MoveReport, Vec<Obstacle>> {
        let (pid, tree) = match self.unit_of(pid) {
            Unit::Alone => (pid, false),
            Unit::Tree(root) => (root, true),
            Unit::Stuck(obstacles) => return Err(obstacles),
        };
        let moved = self.move_process(pid, tree, to, terms, self.asker());
        if moved.as_ref().is_err_and(|all| all.iter().any(|it| it.kind != FAILED)) {
            self.note_refusal(pid);
        }
        moved.map(|mut reports| reports.swap_remove(0))
    }

    /// Returns a report for each moved process, when they run on the other node.
    pub fn move_process(
        &self,
        pid: Pid,
        tree: bool,
        to: &str,
        terms: MoveTerms,
        asker: Asker,
    ) -> Result<Vec<MoveReport>, Vec<Obstacle>> {
        let failed = |why: String, hint: Option<String>| {
            vec![Obstacle {
                pid,
                kind: FAILED.into(),
                object: format!("to {to}"),
                why,
                hint: hint.unwrap_or_else(|| "try again".into()),
                tree_hint: None,
                is_passing: true,
            }]
        };
        let reports = self
            .mover
            .move_out(terms.request(pid, tree, to), asker)
            .map_err(|e| failed(e.to_string(), None))?;
        for report in reports {
            match report {
                Report::Progress(_) => {}
                Report::Outcome(MoveOutcome::Moved(reports)) if reports.is_empty() => break,
                Report::Outcome(MoveOutcome::Moved(reports)) => return Ok(reports),
                Report::Outcome(MoveOutcome::Refused(obstacles)) => return Err(obstacles),
                Report::Outcome(MoveOutcome::Failed(why)) => return Err(failed(why.message, why.hint)),
            }
        }
        Err(failed("the move ended without a result".into(), None))
    }
}

fn need(reason: Reason) -> String {
    match reason {
        Reason::Cpu { pressure } => format!("{} here", wanted(pressure)),
        Reason::Memory => "the memory here is nearly full".into(),
    }
}

fn wanted(pressure: u32) -> String {
    format!("{} of the CPUs are wanted", verdicts::percent(pressure))
}

fn state_of(load: NodeLoad) -> String {
    let memory = verdicts::percent(load.fullness());
    format!(
        "{}, {memory} of the memory is in use, or soon will be",
        wanted(load.pressure())
    )
}
