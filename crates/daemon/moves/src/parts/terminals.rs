//! The controlling terminals that programs have made, in a move. See docs/design/descriptors.md.
//!
//! The close of a master sends SIGHUP to the leader of its session, and a surrogate would pass that on. So init keeps the
//! master for as long as that leader is no running program. Processes that return get the same terminal.

mod plugs;

use crate::error::{ArrivalError, during, other};
use crate::parts::{Capture, DestinationPart, Part, Rebuilt, Sent, SourcePart};
use crate::payload::FrozenProcess;
use crate::records::{Left, WaitingProcess};
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_nest::tasks::task;
use dunlin_nest::{Nest, Record};
use dunlin_peers::failure::log;
use dunlin_process::descriptors::pty::PtyEnd;
use dunlin_process::descriptors::{Common, DescriptionKind, Files};
use dunlin_process::error::CaptureError;
use dunlin_process::halts::Halts;
use dunlin_process::image::{Lineage, Plan as ProcessPlan};
use dunlin_process::terminal::numbers::{End, number_of, open_numbered};
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::NestProc;
use dunlin_tasks::surrogates::tasks::KnownRelatives;
use plugs::{Opening, Plugs};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

/// Init keeps a master with this record, under the terminal's number.
#[derive(Debug, Serialize, Deserialize)]
struct MasterRecord {
    session: Pid,
}

impl Record for MasterRecord {
    const KIND: &'static str = "terminal-master";
    const VERSION: u16 = 1;
}

pub(super) struct TerminalsPart(Arc<Masters>);

struct Masters {
    nest: Nest,
    proc: Arc<NestProc>,
    plugs: Arc<Plugs>,
    is_unsettled: Box<dyn Fn(Pid) -> bool + Send + Sync>,
    /// Whether init may have a record. It is locked while those are changed.
    may_have: Mutex<bool>,
}

impl TerminalsPart {
    pub(super) fn new(tasks: &Tasks) -> TerminalsPart {
        TerminalsPart(Arc::new(Masters {
            nest: tasks.nest.clone(),
            proc: tasks.proc.clone(),
            plugs: Plugs::new(tasks.nest.clone(), tasks.config.slot),
            is_unsettled: tasks.unsettled(),
            may_have: Mutex::new(true),
        }))
    }
}

impl Masters {
    fn keep(&self, number: u32, session: Pid, master: &OwnedFd) -> io::Result<()> {
        let mut may_have = lock(&self.may_have);
        *may_have = true;
        self.nest
            .shelf()
            .keep(number, &MasterRecord { session }, &[master.as_fd()])
    }

    /// The master that this session has left here. Any other one that is not needed gives up its number.
    fn left_by(&self, number: u32, session: Pid) -> io::Result<Option<OwnedFd>> {
        let (_changing, shelf) = (lock(&self.may_have), self.nest.shelf::<MasterRecord>());
        let Some(master) = shelf.get(number)?.and_then(|mut entry| entry.fds.pop()) else {
            return Ok(None);
        };
        match session_of(&master) {
            Some(its) => Ok((its == session).then_some(master)),
            None => shelf.forget(number).map(|()| None),
        }
    }

    fn forget_unneeded(&self) -> io::Result<()> {
        let (mut may_have, shelf) = (lock(&self.may_have), self.nest.shelf::<MasterRecord>());
        if *may_have {
            let all = shelf.all()?;
            *may_have = !all.is_empty();
            for entry in all {
                let session = entry.record.session;
                if entry.fds.first().and_then(session_of) != Some(session) || !(self.is_unsettled)(session) {
                    shelf.forget(entry.key)?;
                }
            }
        }
        Ok(())
    }
}

/// The session that has a terminal as its controlling one.
fn session_of(master: &OwnedFd) -> Option<Pid> {
    Some(task(rustix::termios::tcgetsid(master).ok()?.as_raw_nonzero().get())?.session)
}

fn ends(files: &Files) -> impl Iterator<Item = &PtyEnd> {
    files
        .descriptions
        .iter()
        .filter_map(|description| match &description.kind {
            DescriptionKind::Pty(end) => Some(end),
            _ => None,
        })
}

impl Part for TerminalsPart {
    fn sleeps(&self) -> bool {
        true
    }

    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(Leaving {
            masters: self.0.clone(),
            may_have_one: false,
        })
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(Arriving {
            masters: self.0.clone(),
            made: BTreeMap::new(),
            opening: None,
        })
    }

    fn start(&self) -> io::Result<()> {
        log("giving this node its own terminal numbers", self.0.plugs.start());
        Ok(())
    }

    fn tidy(&self) {
        log("closing the terminals that moves have left", self.0.forget_unneeded());
    }
}

struct Leaving {
    masters: Arc<Masters>,
    may_have_one: bool,
}

impl SourcePart for Leaving {
    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        let (mut processes, mut moving) = (rest(stopped)?, BTreeSet::new());
        for (frozen, process) in stopped.iter().zip(&processes) {
            let files = process
                .essence
                .files
                .as_ref()
                .unwrap_or(&frozen.source.plan.image.files);
            moving.extend(ends(files).filter(|end| end.is_master).map(|end| end.number));
        }
        self.may_have_one = !moving.is_empty();
        let lineages = processes.iter_mut().map(|process| &mut process.essence.lineage);
        for lineage in lineages.filter(|it| self.may_have_one || it.own_terminal.is_some()) {
            let (device, foreground) = self.masters.proc.terminal(lineage.pid)?.unwrap_or_default();
            if number_of(device).filter(|it| moving.contains(it)) != lineage.own_terminal.map(|it| it.number) {
                return Err(CaptureError::Changed("its controlling terminal has changed"));
            }
            if let Some(terminal) = &mut lineage.own_terminal {
                terminal.foreground = Some(foreground).filter(|group| *group > 0);
            }
        }
        Ok(processes)
    }

    fn recover(&mut self, _: &[Left]) {
        self.may_have_one = true;
    }

    fn leaves(&mut self, host: i32) {
        if !self.may_have_one {
            return;
        }
        let stopped = Halts::default();
        for (end, master) in End::all(host, self.masters.nest.root(), &stopped).filter(|(end, _)| end.is_master) {
            if let Some(session) = session_of(&master) {
                log(
                    "keeping a terminal from hanging up",
                    self.masters.keep(end.number, session, &master),
                );
            }
        }
    }
}

struct Arriving {
    masters: Arc<Masters>,
    made: BTreeMap<u32, OwnedFd>,
    opening: Option<Opening>,
}

impl Arriving {
    fn unplug(&mut self, number: u32) -> Result<(), ArrivalError> {
        let opening = self.opening.get_or_insert_with(|| self.masters.plugs.open());
        opening
            .unplug(number)
            .map_err(during("freeing the number of its terminal"))
    }
}

impl DestinationPart for Arriving {
    fn place(&mut self, lineage: &Lineage, relatives: &mut KnownRelatives) -> Result<(), ArrivalError> {
        const STEP: &str = "its terminal";
        let Some(terminal) = lineage.own_terminal.filter(|it| !self.made.contains_key(&it.number)) else {
            return Ok(());
        };
        self.unplug(terminal.number)?;
        let (masters, number) = (&self.masters, terminal.number);
        let master = match masters.left_by(number, lineage.sid).map_err(during(STEP))? {
            Some(master) => master,
            None => open_numbered(masters.nest.root(), number, lineage.pid)?,
        };
        // A change of the size would signal the session later.
        terminal
            .size
            .set(&master)
            .and_then(|()| masters.keep(number, lineage.sid, &master))
            .map_err(during(STEP))?;
        relatives.add_terminal(
            lineage.sid,
            dunlin_process::terminal::slave(master.as_fd()).map_err(during(STEP))?,
        );
        self.made.insert(number, master);
        Ok(())
    }

    fn prepare(&mut self, plan: &ProcessPlan, common: &mut Common) -> Result<(), ArrivalError> {
        ends(&plan.image.files).try_for_each(|end| self.unplug(end.number))?;
        if common.terminals.is_empty() {
            for (number, master) in &self.made {
                common.terminals.insert(*number, master.try_clone().map_err(other)?);
            }
        }
        Ok(())
    }

    fn freeze(&mut self, sent: &mut Sent<'_>, _: &mut Common) -> Result<(), ArrivalError> {
        let changed = sent.processes.iter().filter_map(|(_, essence)| essence.files.as_ref());
        changed.flat_map(ends).try_for_each(|end| self.unplug(end.number))
    }

    fn complete(&mut self, process: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let foreground = process.essence.lineage.own_terminal.and_then(|it| it.foreground);
        process.blank.set_foreground(foreground).map_err(other)
    }

    fn commit(&mut self, _: &[Blank]) {
        self.opening = None;
        for number in std::mem::take(&mut self.made).into_keys() {
            log(
                "handing a terminal to its program",
                self.masters.nest.shelf::<MasterRecord>().forget(number),
            );
        }
    }
}
