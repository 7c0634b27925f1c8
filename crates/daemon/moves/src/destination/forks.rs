//! Gives the new tasks of a tree their [forked memory](dunlin_process::memory::forked).
//!
//! The first task of a group gets the pages while it is still a surrogate. It then forks the others.

use crate::destination::Destination;
use crate::destination::site::{Site, Target};
use crate::error::{ArrivalError, during};
use crate::payload::ForkGroup;
use crate::transfer::StateReader;
use dunlin_checkpoint::restore::Forked;
use dunlin_peers::failure::log;
use dunlin_process::image::{ForkedPart, Lineage, Pages};
use dunlin_process::memory::forked::{ForkedArea, ForkedFiles};
use dunlin_process::memory::runs::Run;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::vmcopy;
use dunlin_tasks::surrogates::tasks::ArrivalTask;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the tasks of a group have mapped.
type Mapped = Arc<(Vec<ForkedArea>, Option<ForkedFiles>)>;

/// The forked memory of one move.
pub(super) struct Forks {
    destination: Arc<Destination>,
    groups: Vec<ForkGroup>,
    /// The tasks that have some.
    holders: BTreeMap<Pid, (ArrivalTask, Mapped)>,
}

impl Forks {
    /// For tasks that inherit no memory.
    pub(super) fn none(site: &Site) -> Forks {
        Forks {
            destination: site.destination.clone(),
            groups: Vec::new(),
            holders: BTreeMap::new(),
        }
    }

    /// Reads the groups, and marks the processes whose surrogates must give way to forks.
    pub(super) fn read(
        site: &Site,
        state: &mut StateReader,
        groups: usize,
        lineages: &mut [Lineage],
    ) -> Result<Forks, ArrivalError> {
        let groups: Vec<ForkGroup> = (0..groups).map(|_| state.read()).collect::<Result<_, _>>()?;
        let (destination, holders) = (site.destination.clone(), BTreeMap::new());
        for group in &groups {
            destination.tasks.surrogates.renew_for_forks(lineages, &group.pids)?;
        }
        Ok(Forks {
            destination,
            groups,
            holders,
        })
    }

    /// The task that should fork the task of this process, by its PID on this machine.
    pub(super) fn parent_of(&self, lineage: &Lineage) -> Option<i32> {
        let (task, _) = self.holders.get(&lineage.ppid)?;
        let has_both = |group: &ForkGroup| group.pids.contains(&lineage.pid) && group.pids.contains(&lineage.ppid);
        self.groups.iter().any(has_both).then_some(task.host)
    }

    /// Its [parent](Forks::parent_of) has forked the task of a process.
    pub(super) fn add_child(&mut self, lineage: &Lineage, task: ArrivalTask) {
        if let Some((_, mapped)) = self.holders.get(&lineage.ppid) {
            self.holders.insert(lineage.pid, (task, mapped.clone()));
        }
    }

    /// What the task of a process has mapped.
    pub(super) fn of<'a>(&'a self, pid: Pid, inherited: &'a [Run]) -> Forked<'a> {
        self.holders
            .get(&pid)
            .map_or_else(Forked::default, |(_, mapped)| Forked {
                areas: &mapped.0,
                inherited,
                files: mapped.1.as_ref(),
                is_copy: self.groups.iter().all(|group| group.pids.first() != Some(&pid)),
            })
    }

    /// The tasks of a move that have nothing of their processes yet.
    pub(super) fn empty_tasks(&self, site: &Site) -> Vec<i32> {
        let unprepared = site.targets.iter().skip(site.blanks.len());
        unprepared
            .filter(|it| !self.holders.contains_key(&it.pid))
            .map(|it| it.task.host)
            .collect()
    }

    /// Reads the memory of the group that begins with this process, if there is one, and puts it into the task.
    pub(super) fn fill(
        &mut self,
        site: &mut Site,
        &Target { pid, task, .. }: &Target,
        state: &mut StateReader,
    ) -> Result<(), ArrivalError> {
        const STEP: &str = "filling its forked memory";
        let Some(group) = self.groups.iter().find(|group| group.pids.first() == Some(&pid)) else {
            return Ok(());
        };
        let tasks = &self.destination.tasks;
        if !tasks.surrogates.begin_holding(task.host).map_err(during(STEP))? {
            while !matches!(state.read()?, ForkedPart::End) {}
            return Ok(());
        }
        // Pages count for the control group that the task has when it gets them.
        let joined = tasks.quotas.join(task.host, group.grouping, &self.empty_tasks(site));
        joined.map_err(during("putting it into its control groups"))?;
        let memory = vmcopy::open_mem_writable(task.host).map_err(during(STEP))?;
        self.holders.insert(pid, (task, Mapped::default()));
        let (mut areas, mut files) = (Vec::<ForkedArea>::new(), None);
        loop {
            match state.read()? {
                ForkedPart::Area(area) => {
                    // The task may have its own stack there. Then each process fetches those pages.
                    let is_mapped = tasks.surrogates.map(task.host, area).map_err(during(STEP))?;
                    areas.extend(is_mapped.then_some(area));
                }
                ForkedPart::Pages(Pages { address, bytes }) => {
                    if areas.last().is_some_and(|area| area.has(address, bytes.len() as u64)) {
                        vmcopy::write(&memory, address, &bytes).map_err(during(STEP))?;
                    }
                }
                ForkedPart::Plan(mut plan) => {
                    site.surround(task.host, &mut plan, group.grouping)?;
                    if plan.image.lineage.pid == pid && !areas.is_empty() {
                        let nest = self.destination.files.in_root(site.file_root.as_ref());
                        files = Some(
                            tasks
                                .surrogates
                                .hold_files(task.host, *plan, &nest)
                                .map_err(during(STEP))?,
                        );
                    }
                }
                ForkedPart::End => break,
            }
        }
        self.holders.insert(pid, (task, Arc::new((areas, files))));
        Ok(())
    }
}

impl Drop for Forks {
    /// A surrogate outlives an abort. It would keep the memory unless the restore has begun to trace it.
    fn drop(&mut self) {
        for (task, _) in self.holders.values().filter(|(task, _)| task.was_surrogate) {
            if ProcDir::process(task.host).status().is_ok_and(|it| it.tracer == 0) {
                log(
                    "emptying a surrogate",
                    self.destination.tasks.surrogates.empty(task.host),
                );
            }
        }
    }
}
