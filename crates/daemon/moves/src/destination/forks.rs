//! Gives the new tasks of a tree their [forked memory](dunlin_process::memory::forked).
//!
//! The first task of a group gets the pages while it is still a surrogate. It then forks the others.

use crate::destination::site::{Site, Target};
use crate::error::{ArrivalError, during};
use crate::payload::ForkGroup;
use crate::transfer::StateReader;
use dunlin_process::image::{ForkedPart, Lineage, Pages};
use dunlin_process::memory::forked::ForkedArea;
use dunlin_proto::ids::Pid;
use dunlin_sys::vmcopy;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The forked memory of one move.
pub(super) struct Forks {
    groups: Vec<ForkGroup>,
    /// The tasks that have some, each with its PID on this machine.
    holders: BTreeMap<Pid, (i32, Rc<[ForkedArea]>)>,
}

impl Forks {
    pub(super) fn read(state: &mut StateReader, groups: usize) -> Result<Forks, ArrivalError> {
        Ok(Forks {
            groups: (0..groups).map(|_| state.read()).collect::<Result<_, _>>()?,
            holders: BTreeMap::new(),
        })
    }

    /// The task that should fork the task of this process, by its PID on this machine.
    pub(super) fn parent_of(&self, lineage: &Lineage) -> Option<i32> {
        let (host, _) = self.holders.get(&lineage.ppid)?;
        let has_both = |group: &ForkGroup| group.pids.contains(&lineage.pid) && group.pids.contains(&lineage.ppid);
        self.groups.iter().any(has_both).then_some(*host)
    }

    /// Its [parent](Forks::parent_of) has forked the task of a process.
    pub(super) fn add_child(&mut self, lineage: &Lineage, host: i32) {
        if let Some((_, areas)) = self.holders.get(&lineage.ppid) {
            self.holders.insert(lineage.pid, (host, areas.clone()));
        }
    }

    /// What the task of a process has mapped.
    pub(super) fn areas_of(&self, pid: Pid) -> &[ForkedArea] {
        self.holders.get(&pid).map_or(&[], |(_, areas)| areas)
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
        site: &Site,
        &Target { pid, task, .. }: &Target,
        lineage: &Lineage,
        state: &mut StateReader,
    ) -> Result<(), ArrivalError> {
        const STEP: &str = "filling its forked memory";
        let Some(group) = self.groups.iter().find(|group| group.pids.first() == Some(&pid)) else {
            return Ok(());
        };
        // A surrogate that outlives an abort would keep the memory. That of a sandbox was made just now, and is swept.
        let is_passing =
            lineage.needs_new_task && site.destination.tasks.hidden.kind(pid) == Some(HiddenKind::Relative);
        if task.was_surrogate && !is_passing {
            while !matches!(state.read()?, ForkedPart::End) {}
            return Ok(());
        }
        // Pages count for the control group that the task has when it gets them.
        let joined = site
            .destination
            .tasks
            .quotas
            .join(task.host, group.grouping, &self.empty_tasks(site));
        joined.map_err(during("putting it into its control groups"))?;
        let memory = vmcopy::open_mem_writable(task.host).map_err(during(STEP))?;
        let mut areas: Vec<ForkedArea> = Vec::new();
        loop {
            match state.read()? {
                ForkedPart::Area(area) => {
                    // The task may have its own stack there. Then each process fetches those pages.
                    let is_mapped = site
                        .destination
                        .tasks
                        .surrogates
                        .map(task.host, area)
                        .map_err(during(STEP))?;
                    areas.extend(is_mapped.then_some(area));
                }
                ForkedPart::Pages(Pages { address, bytes }) => {
                    if areas.last().is_some_and(|area| area.has(address, bytes.len() as u64)) {
                        vmcopy::write(&memory, address, &bytes).map_err(during(STEP))?;
                    }
                }
                ForkedPart::End => break,
            }
        }
        self.holders.insert(pid, (task.host, areas.into()));
        Ok(())
    }
}
