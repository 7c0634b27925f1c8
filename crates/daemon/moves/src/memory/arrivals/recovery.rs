//! Restores the arrivals of an earlier daemon, and serves their address spaces again.
//!
//! Init keeps their userfaultfds and journals ([`userfaultfds`]). If a space cannot be served again, init keeps its
//! descriptors, so its process waits and never reads zeros in place of missing pages.

use crate::memory::arrivals::{Arrival, ArrivalRecord, Arrivals, elsewhere};
use crate::memory::userfaultfds::{self, SecondHand};
use dunlin_pager::journal::{Journal, JournalError};
use dunlin_pager::spaces::{SpaceHandle, Survivor, Withdrawn};
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::uffd::Uffd;
use dunlin_tasks::processes::neighbours;
use dunlin_tasks::surrogates::registry::Resident;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Arrivals {
    /// Restores what is known of the processes that came by a move. Returns those that have ended since.
    pub fn restore(&self) -> io::Result<Vec<Pid>> {
        let mut ended = Vec::new();
        for entry in self.tasks.nest.shelf::<ArrivalRecord>().all()? {
            ended.extend(self.restore_one(entry.record)?);
        }
        Ok(ended)
    }

    /// Restores what is known of a process that came by a move. Returns its PID if it has ended since.
    pub(crate) fn restore_one(&self, record: ArrivalRecord) -> io::Result<Option<Pid>> {
        let pid = record.pid;
        self.tasks.residents.insert(
            pid,
            Resident {
                moves: record.moves,
                command: record.command,
                incarnation: record.incarnation,
                frozen: false,
                reaped: None,
                elsewhere: Arc::new(BTreeMap::new),
            },
        );
        self.insert(
            pid,
            Arrival {
                ids: record.ids,
                images: record.images.into_iter().collect(),
                space: None,
                relatives: record.relatives,
                verified_pages: None,
                by: None,
                steps: Vec::new(),
                told_after_us: 0.0,
            },
        );
        match self.tasks.nest.pidfd(pid)? {
            Some(pidfd) if self.tasks.hidden.kind(pid).is_none() => {
                self.tasks.exits.watch(pid, pidfd, record.uid)?;
                Ok(None)
            }
            _ => Ok(Some(pid)),
        }
    }

    /// Serves all address spaces again. Those whose processes have left, or whose move is not decided, are withdrawn
    /// and returned.
    pub(crate) fn take_up_spaces(&self, undecided: &BTreeSet<Pid>) -> io::Result<BTreeMap<Pid, Withdrawn>> {
        let mut withdrawn = BTreeMap::new();
        for family in userfaultfds::kept(&self.tasks.nest)? {
            let (mut survivors, mut names, mut processes) = (Vec::new(), Vec::new(), Vec::new());
            for kept in family {
                let label = kept.label;
                let (journal, told) = match Journal::take_up(kept.journal) {
                    Ok(told) => told,
                    Err(JournalError::Empty) => {
                        userfaultfds::discard(&self.tasks.nest, &label)?;
                        continue;
                    }
                    Err(error) => {
                        // Init keeps the descriptor, so the process waits and never reads zeros.
                        self.has_unread_journals.store(true, Ordering::Relaxed);
                        tracing::error!(%label, %error, "a process whose pages are elsewhere cannot be served again");
                        continue;
                    }
                };
                if told.lost_children > 0 {
                    self.end_lost_children(kept.process, told.lost_children);
                }
                let id = self.tasks.pager.next_id();
                survivors.push(Survivor {
                    id,
                    pid: kept
                        .process
                        .map(|(_, host)| host)
                        .or(told.map.lending().map(|it| it.pid)),
                    uffd: Uffd::from_fd(kept.uffd).map_err(io::Error::other)?,
                    map: told.map,
                    journal,
                });
                names.push((id, label));
                processes.push(kept.process);
            }
            let observer = Arc::new(SecondHand::again(self.tasks.nest.clone(), names));
            let handles = self.tasks.pager.take_up(survivors, self.connect(), observer)?;
            for (handle, (pid, host)) in handles.into_iter().zip(processes).filter_map(|(h, p)| Some((h, p?))) {
                if !self.give_space(pid, host, &handle)? || undecided.contains(&pid) {
                    withdrawn.extend(handle.withdraw().ok().map(|space| (pid, space)));
                }
            }
        }
        Ok(withdrawn)
    }

    /// Connects a process with its address space. Returns `false` if the process is not here.
    fn give_space(&self, pid: Pid, host: i32, space: &SpaceHandle) -> io::Result<bool> {
        let is_here = self.tasks.hidden.kind(pid).is_none() && self.tasks.nest.host_pid(pid)? == Some(host);
        let Some(arrival) = self.get(pid).filter(|_| is_here) else {
            // One that has never moved has lent pages.
            return Ok(is_here);
        };
        if let Some(resident) = self.tasks.residents.get(pid) {
            let elsewhere = elsewhere(space.clone());
            self.tasks.residents.insert(pid, Resident { elsewhere, ..resident });
        }
        let space = Some(space.clone());
        self.insert(pid, Arrival { space, ..arrival });
        Ok(true)
    }

    /// Kills children that were forked at the moment when the daemon died. Such a child has lost its userfaultfd. It
    /// would read zeros where its parent has pages on other nodes, so it must not run. It is recognised by its memory,
    /// which has the layout of its parent's and no range that is watched by a userfaultfd. The youngest such children
    /// are taken.
    fn end_lost_children(&self, parent: Option<(Pid, i32)>, how_many: usize) {
        let layout = |host: i32| ProcDir::process(host).stat().ok().map(|stat| stat.layout);
        let is_watched = |host: i32| {
            dunlin_process::memory::space::listing(&ProcDir::process(host))
                .is_ok_and(|all| all.iter().any(|(_, flags)| flags.contains(b"um")))
        };
        let Some((pid, host)) = parent else {
            tracing::error!("a child that was forked when the daemon was killed reads zeros where pages are elsewhere");
            return;
        };
        let parents = layout(host);
        let mut children: Vec<(i32, Pid)> = neighbours(&self.tasks.nest)
            .into_iter()
            .filter(|(other, child)| {
                *other != host
                    && self.tasks.hidden.kind(*child).is_none()
                    && layout(*other) == parents
                    && !is_watched(*other)
            })
            .collect();
        children.sort_by_key(|(other, _)| std::cmp::Reverse(started(*other)));
        for (other, child) in children.into_iter().take(how_many) {
            tracing::error!(%pid, %child, "forked when the daemon was killed, its pages are lost: it is killed");
            if let Some(process) = rustix::process::Pid::from_raw(other) {
                let _ = rustix::process::kill_process(process, rustix::process::Signal::KILL);
            }
        }
    }
}

/// The start time of a process, in clock ticks since the machine's boot. See proc_pid_stat(5).
fn started(host: i32) -> u64 {
    ProcDir::process(host).stat().map_or(0, |stat| stat.start_time)
}
