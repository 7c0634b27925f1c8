//! Gives the blanks the state that the source has captured in the freeze.
//!
//! No program runs here before the decision. A blank that has its state waits in the script loop, even if this daemon
//! dies.

use crate::destination::Destination;
use crate::destination::changes::{Changes, FormerMember, Latecomer};
use crate::destination::memory::{await_all, page_map, stop_filling};
use crate::destination::preparation::{PreparedArrival, PreparedProcess};
use crate::destination::site::{Site, with_kit};
use crate::error::{ArrivalError, during, family_not_made, other};
use crate::memory::arrivals::ArrivalRecord;
use crate::parts::{Rebuilt, Sent};
use crate::payload::{self, Frozen, FrozenProcess};
use crate::preflight::death_signals::signalled_arrival;
use crate::records::WaitingProcess;
use crate::transfer::StateReader;
use dunlin_checkpoint::restore::{Blank, Load};
use dunlin_checkpoint::verify;
use dunlin_cluster::relocation::Limits;
use dunlin_network::datapath::private::Belongings;
use dunlin_pager::spaces::SpaceHandle;
use dunlin_process::descriptors::socket::FrozenSocket;
use dunlin_process::image::{Child, Plan};
use dunlin_process::steps;
use dunlin_proto::ids::{ImageId, MoveId};
use dunlin_proto::relocation::Member;
use dunlin_sys::mutex::lock;
use dunlin_tasks::surrogates::registry::HiddenKind;
use dunlin_tasks::surrogates::tasks::ArrivingTree;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A move to this node whose processes are complete, and wait for the decision.
pub(super) struct RebuiltArrival {
    /// In the order of the site's blanks.
    pub(super) processes: Vec<RebuiltProcess>,
}

/// A process that is complete.
pub(super) struct RebuiltProcess {
    pub(super) prepared: PreparedProcess,
    pub(super) frozen: FrozenProcess,
    /// Its memory in the pager.
    pub(super) space: SpaceHandle,
    /// How many pages were compared with the original, if that was asked for.
    pub(super) verified_pages: Option<u64>,
    /// What a later daemon must know of it.
    pub(super) record: WaitingProcess,
}

/// A process while it is rebuilt.
type Loading = (PreparedProcess, FrozenProcess);

/// What has come in the freeze.
struct Freeze {
    /// The processes that have blanks.
    all: Vec<Loading>,
    latecomers: Vec<(Latecomer, FrozenProcess)>,
    former: Vec<FormerMember>,
    /// Whether the processes are not those of the plans.
    has_changes: bool,
    sockets: Vec<FrozenSocket>,
    network: Option<Belongings>,
}

impl RebuiltArrival {
    /// Rebuilds all processes of the move. After an error, the caller must [clear](Site::clear) the site.
    pub(super) fn rebuild(
        site: &mut Site,
        prepared: PreparedArrival,
        members: &[Member],
        payload: &[u8],
    ) -> Result<RebuiltArrival, ArrivalError> {
        steps::begin(Instant::now());
        let PreparedArrival { mut state, processes } = prepared;
        let read = site.read_freeze(&mut state, processes, payload);
        site.spent = Some(state);
        let Freeze {
            mut all,
            latecomers,
            former,
            has_changes,
            sockets,
            network,
        } = read?;
        steps::mark("reading the essence");
        let sent_ahead = site
            .blanks
            .iter()
            .zip(&mut all)
            .filter_map(|(blank, it)| Some((blank, it.1.ahead.as_mut()?)));
        Blank::edit_all(sent_ahead.map(|(blank, ahead)| (blank, &ahead.edits[..], &mut ahead.stale)));
        let planned = all.iter().map(|(process, frozen)| (&process.plan, &frozen.essence));
        let late = latecomers
            .iter()
            .map(|(latecomer, frozen)| (&latecomer.prepared.plan, &frozen.essence));
        let processes = Vec::from_iter(planned.chain(late));
        site.end_former(
            &former,
            &Vec::from_iter(processes.iter().map(|(_, essence)| &essence.lineage)),
        )?;
        let mut sent = Sent {
            file_root: site.file_root.as_ref(),
            first: all.first().map(|(_, frozen)| frozen),
            processes,
            sockets,
            network,
        };
        for part in &mut site.parts {
            part.freeze(&mut sent, &mut site.common)?;
        }
        if has_changes {
            site.add_latecomers(&mut all, latecomers)?;
        }
        // A child may have kept the rights that its parent has given up. So the parent loses them after the forks.
        with_kit(&site.destination, site.file_root.as_ref(), &mut site.common, |kit| {
            let mut each = site.blanks.iter_mut().zip(&all);
            each.try_for_each(|(blank, (_, frozen))| blank.load_rights(&frozen.essence, kit))
        })?;
        site.add_watched_children(&all)?;
        site.load(&mut all)?;
        site.parts.iter_mut().try_for_each(|part| part.loaded(&site.blanks))?;
        let copies_now = all.iter().any(|(_, frozen)| frozen.needs_all_pages());
        let mut spaces = site.paging.serve(copies_now).map_err(during(UNSERVED))?;
        steps::mark("giving the memory to the pager");
        let serves = |(_, frozen): &&Loading| frozen.shared.iter().any(|place| place.is_served);
        let servers: Vec<ImageId> = all.iter().filter(serves).map(|(process, _)| process.image).collect();
        let mut processes = Vec::with_capacity(all.len());
        for (blank, (prepared, frozen)) in site.blanks.iter_mut().zip(all) {
            let space = spaces.remove(&blank.tracee.pid).ok_or(UNPREPARED)?;
            await_all(&space, &frozen)?;
            blank.complete(&frozen.essence)?;
            steps::mark("rseq areas and clocks");
            let verified_pages = verify(blank, &frozen, &space, || {
                site.parts.iter().try_for_each(|part| part.verify())
            })?;
            for part in &mut site.parts {
                part.adapt(blank, &frozen.essence, site.file_root.as_ref())?;
            }
            let record = WaitingProcess {
                pid: prepared.target.pid,
                host: prepared.target.task.host,
                comm: prepared.target.comm.clone(),
                arrival: arrival_of(site.id, &prepared, &frozen, members, &servers),
                sockets: Vec::new(),
                has_private_network: false,
                locks: Vec::new(),
            };
            processes.push(RebuiltProcess {
                prepared,
                frozen,
                space,
                verified_pages,
                record,
            });
        }
        for part in &mut site.parts {
            part.adapted(&site.blanks, site.file_root.as_ref())?;
        }
        site.complete(&mut processes)?;
        Ok(RebuiltArrival { processes })
    }
}

const UNSERVED: &str = "the pager could not take its memory";
const UNPREPARED: ArrivalError = ArrivalError::Pages("its memory was not prepared");

impl Site {
    fn read_freeze(
        &mut self,
        state: &mut StateReader,
        mut processes: Vec<PreparedProcess>,
        payload: &[u8],
    ) -> Result<Freeze, ArrivalError> {
        let Frozen {
            sockets,
            has_network,
            has_changes,
        } = payload::decode(payload)?;
        state.set_patience(Limits::of(self.blanks.len()).parked);
        let changes = match has_changes {
            true => self.read_changes(state, &mut processes)?,
            false => Changes::default(),
        };
        let mut all: Vec<Loading> = Vec::with_capacity(processes.len());
        for (blank, process) in self.blanks.iter().zip(processes) {
            let mut frozen = read_essence(state, &process.plan)?;
            blank.expand_pages(&process.plan, &mut frozen.essence)?;
            if !has_changes {
                self.paging.ask_early(&self.destination, blank, process.image, &frozen);
            }
            all.push((process, frozen));
        }
        let mut latecomers = Vec::new();
        for latecomer in changes.latecomers {
            let frozen = read_essence(state, &latecomer.prepared.plan)?;
            latecomers.push((latecomer, frozen));
        }
        Ok(Freeze {
            all,
            latecomers,
            former: changes.former,
            has_changes,
            sockets: (0..sockets).map(|_| state.read()).collect::<Result<_, _>>()?,
            network: has_network.then(|| state.read()).transpose()?,
        })
    }

    /// Gives each latecomer a blank, and prepares the pager for the processes that the move has now.
    fn add_latecomers(
        &mut self,
        all: &mut Vec<Loading>,
        latecomers: Vec<(Latecomer, FrozenProcess)>,
    ) -> Result<(), ArrivalError> {
        for (latecomer, mut frozen) in latecomers {
            all.push((self.add_latecomer(latecomer, &mut frozen)?, frozen));
        }
        self.common.mapped.clear();
        let images = Vec::from_iter(self.blanks.iter().zip(all.iter().map(|(process, _)| process.image)));
        let amended = self.paging.amend(&self.destination, &images);
        amended.map_err(during(UNSERVED))?;
        for (blank, (process, frozen)) in self.blanks.iter().zip(&*all) {
            self.paging.ask_early(&self.destination, blank, process.image, frozen);
        }
        steps::mark("connecting the pager");
        Ok(())
    }

    /// Makes the surrogates of staying children of which a process has a pidfd, before the descriptors are made. A later step
    /// stops or ends them like the surrogates of all other children.
    fn add_watched_children(&mut self, all: &[Loading]) -> Result<(), ArrivalError> {
        for key in self.common.placeholders.take().unwrap_or_default() {
            self.common.renew(key);
        }
        let watched = BTreeSet::from_iter(
            all.iter()
                .flat_map(|(process, frozen)| process.files(frozen).processes()),
        );
        for lineage in all.iter().map(|(_, frozen)| &frozen.essence.lineage) {
            let staying = lineage.children.iter().filter(|child| !child.along);
            for child in staying.filter(|child| watched.contains(&child.pid)) {
                if self.destination.tasks.nest.host_pid(child.pid)?.is_none() {
                    let running = Child {
                        continued: false,
                        ended: None,
                        stop: None,
                        ..child.clone()
                    };
                    self.fork(lineage.pid, &running, &lineage.inner)?;
                }
            }
        }
        Ok(())
    }

    /// Gives the blanks their descriptors, memory, threads and children.
    fn load(&mut self, all: &mut [Loading]) -> Result<(), ArrivalError> {
        let (destination, essences) = (&*self.destination, all.iter().map(|(_, frozen)| &frozen.essence));
        let ahead = stop_filling(destination, self.id, all.iter().map(|(_, frozen)| frozen), || {
            with_kit(destination, self.file_root.as_ref(), &mut self.common, |kit| {
                Blank::load_descriptors(&mut self.blanks, essences, kit)
            })?;
            steps::mark("descriptors");
            Ok(())
        })?;
        // Hold back news of its children until it has arrived.
        for blank in &self.blanks {
            destination.tasks.job_control.hold(blank.tracee.pid);
        }
        let arriving = BTreeSet::from_iter(self.blanks.iter().map(|blank| blank.tracee.pid));
        for (blank, (_, frozen)) in self.blanks.iter().zip(&*all) {
            if !arriving.contains(&frozen.essence.lineage.ppid)
                && let Some(found) = signalled_arrival(&destination.tasks, blank.tracee.host, &frozen.essence)
            {
                return Err(Box::new(found).into());
            }
        }
        let sharing = all.iter().filter(|(_, frozen)| !frozen.shared.is_empty());
        let sharing: Vec<_> = sharing.map(|(process, _)| process.target.pid).collect();
        self.paging
            .join(destination, &self.blanks, &sharing)
            .map_err(during(UNSERVED))?;
        let mut loads = Vec::new();
        for ((blank, (_, frozen)), came) in self.blanks.iter().zip(&*all).zip(&ahead) {
            let pid = blank.tracee.pid;
            let mut stale = frozen.ahead.as_ref().map_or(Vec::new(), |ahead| ahead.stale.clone());
            // Pages that have to be fetched again, and have not come yet, are here in an older version.
            let awaited = came.iter().flat_map(|came| came.map.runs_away());
            stale.extend(awaited.map(|(_, start, pages)| (start, pages)));
            let known = destination.tasks.hidden.job(pid).is_some_and(|job| lock(&job).stopped);
            blank.settle_stop(&frozen.essence, known)?;
            loads.push(Load {
                essence: &frozen.essence,
                stale,
                is_compared: frozen.digest.is_some(),
            });
        }
        steps::mark("ending the pre-copy");
        let remade = with_kit(destination, self.file_root.as_ref(), &mut self.common, |kit| {
            Blank::load_all(&mut self.blanks, &loads, kit)
        })?;
        let tree = ArrivingTree::of(all.iter().map(|it| (it.0.target.task.host, &it.1.essence.lineage)));
        for ((blank, (process, frozen)), (came, remade)) in
            self.blanks.iter().zip(all).zip(ahead.into_iter().zip(remade))
        {
            let pid = blank.tracee.pid;
            make_children(destination, (blank, &tree), process, frozen)?;
            steps::mark("children");
            let paged = page_map(blank, frozen, process.image, came.map(|came| (came, remade))).map_err(other)?;
            self.paging.add_stocks(destination, process.image, &frozen.shared);
            let space = self.paging.unserved(pid).ok_or(UNPREPARED)?;
            (space.map, space.claims) = paged;
            steps::mark("making the page map");
        }
        Ok(())
    }

    /// Does what needs all processes to be there, and lets them outlive this daemon.
    fn complete(&mut self, processes: &mut [RebuiltProcess]) -> Result<(), ArrivalError> {
        let all = || self.blanks.iter().zip(&*processes);
        for (parent, process) in all() {
            // Let the parent wait for the stops and continuations of its children in this move that it has not waited for.
            let essence = &process.frozen.essence;
            for child in essence.lineage.children.iter().filter(|child| child.along) {
                let is_stop = child.stop.as_ref().is_some_and(|stop| stop.waitable);
                if !is_stop && !child.continued {
                    continue;
                }
                match all().find(|(blank, _)| blank.tracee.pid == child.pid) {
                    Some((blank, child)) if is_stop => blank.show_stopped(&child.frozen.essence)?,
                    Some((blank, child)) => blank.show_continued(&child.frozen.essence)?,
                    None => {}
                }
            }
            if essence.lineage.children.iter().any(|child| child.along) {
                parent.unhear_children(essence, process.prepared.target.task.was_surrogate, false)?;
            }
        }
        for (
            blank,
            RebuiltProcess {
                prepared,
                frozen,
                record,
                ..
            },
        ) in self.blanks.iter().zip(&mut *processes)
        {
            if let Some(settings) = frozen.pid_settings {
                let set = self
                    .destination
                    .tasks
                    .nest
                    .set_pid_settings(blank.tracee.host, settings);
                set.map_err(during("its PID namespace"))?;
            }
            let rebuilt = Rebuilt {
                blank,
                essence: &frozen.essence,
                files: prepared.files(frozen),
            };
            self.parts
                .iter_mut()
                .try_for_each(|part| part.complete(&rebuilt, record))?;
        }
        with_kit(&self.destination, self.file_root.as_ref(), &mut self.common, |kit| {
            Blank::publish(&self.blanks, kit)
        })?;
        for (blank, process) in self.blanks.iter().zip(processes) {
            blank.outlive(&process.frozen.essence).map_err(other)?;
        }
        steps::mark("outliving the daemon");
        Ok(())
    }
}

fn read_essence(state: &mut StateReader, plan: &Plan) -> Result<FrozenProcess, ArrivalError> {
    let mut frozen: FrozenProcess = state.read()?;
    if frozen.essence.lineage.pid != plan.image.lineage.pid {
        return Err(ArrivalError::Protocol(
            "the essence is not of the processes that were prepared",
        ));
    }
    if let Some(files) = &mut frozen.essence.files {
        files.complete(&plan.image.files)?;
    }
    Ok(frozen)
}

/// Makes surrogates of the children that do not move with the process, so that it can wait for them.
fn make_children(
    destination: &Destination,
    (blank, tree): (&Blank, &ArrivingTree),
    process: &mut PreparedProcess,
    frozen: &FrozenProcess,
) -> Result<(), ArrivalError> {
    let (pid, host, surrogates) = (blank.tracee.pid, blank.tracee.host, &destination.tasks.surrogates);
    if frozen.essence.traits.subreaper != process.plan.image.traits.subreaper {
        destination
            .tasks
            .nest
            .set_reaper(pid, frozen.essence.traits.subreaper)?;
    }
    let threads = frozen.essence.threads.iter().filter(|it| it.parent_death_signal != 0);
    let death_signals = threads.map(|it| (it.tid, it.parent_death_signal)).collect();
    destination.tasks.nest.set_death_signals(death_signals)?;
    let mut children = frozen.essence.lineage.children.clone();
    children.retain(|child| !child.along);
    if !children.is_empty() {
        let made = surrogates.make_children(host, blank.scratch(), &children, &frozen.essence.lineage.inner);
        made.map_err(|error| family_not_made(pid, "making surrogates of its children", error))?;
    }
    let reaped = surrogates.compare_family(host, &frozen.essence.lineage, tree)?;
    if children.is_empty() && !reaped {
        return Ok(());
    }
    // The children that move with it are dealt with when they are here.
    let unheard = blank.unhear_children(&frozen.essence, process.target.task.was_surrogate, reaped);
    unheard.map_err(during("waiting for its children"))?;
    let made = children.iter().map(|child| child.pid);
    let made = made.filter(|pid| destination.tasks.hidden.kind(*pid) == Some(HiddenKind::Relative));
    process.relatives.extend(made);
    Ok(())
}

/// Compares the copy with the original, which is stopped at the source, if that was asked for. Returns the number of pages.
fn verify(
    blank: &Blank,
    frozen: &FrozenProcess,
    space: &SpaceHandle,
    compare_parts: impl FnOnce() -> Result<(), String>,
) -> Result<Option<u64>, ArrivalError> {
    const PATIENCE: Duration = Duration::from_secs(240);
    let Some(source) = &frozen.digest else { return Ok(None) };
    verify::compare_space(blank.tracee.host, blank.space(), blank.hole())
        .and_then(|()| verify::compare_threads(blank, &frozen.essence))
        .and_then(|()| verify::compare_files(blank.tracee.host, blank.files()))
        .and_then(|()| compare_parts())
        .map_err(ArrivalError::Differs)?;
    if space.wait_finished(PATIENCE).is_none() {
        return Err(ArrivalError::Pages("the pages did not come in time to be compared"));
    }
    let copy = blank.digest(&frozen.essence).map_err(other)?;
    let pages = verify::compare_pages(source, &copy).map_err(ArrivalError::Differs)?;
    tracing::debug!(pages, "verified");
    Ok(Some(pages))
}

/// The record of an arriving process for later daemons. `servers` are the images of the move that serve shared memory.
fn arrival_of(
    by: MoveId,
    process: &PreparedProcess,
    frozen: &FrozenProcess,
    members: &[Member],
    servers: &[ImageId],
) -> ArrivalRecord {
    let lineage = &frozen.essence.lineage;
    let member = members.iter().find(|m| m.pid == lineage.pid);
    let mut images: BTreeMap<ImageId, MoveId> = frozen.images.iter().copied().collect();
    images.insert(process.image, by);
    if !frozen.shared.is_empty() {
        images.extend(servers.iter().map(|image| (*image, by)));
    }
    ArrivalRecord {
        pid: lineage.pid,
        moves: lineage.moves + 1,
        command: lineage.command.clone(),
        incarnation: member.map(|m| m.incarnation.after_commit()).unwrap_or_default(),
        ids: member.map(|m| m.ids.clone()).unwrap_or_default(),
        images: images.into_iter().collect(),
        relatives: process.relatives.clone(),
        uid: frozen.essence.traits.uids[0],
    }
}
