//! Gives surrogates the [forked memory](dunlin_process::memory::forked) of a tree that arrives.
//!
//! Only a new task can inherit it. And the task that holds it first must be privileged: any other one becomes its process only
//! by execve(2). So surrogates that are in the way are replaced.

use super::make::can_clone;
use super::{INIT, Surrogates, other};
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::{descendants_of, has_ended};
use dunlin_process::files::{NestFiles, Use};
use dunlin_process::image::{Lineage, Plan};
use dunlin_process::memory::edits::{PageStore, split};
use dunlin_process::memory::forked::{ForkedArea, ForkedFiles};
use dunlin_process::space::{Mapping, MappingKind};
use dunlin_process::tracee::privileges::may_unshare;
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::{Options, Stopped};
use dunlin_sys::{PAGE, nr, vmcopy};
use rustix::fs::OFlags;
use rustix::mm::MapFlags;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

impl Surrogates {
    /// Marks the processes of a move that need new tasks, so that the first of `group` can fork the others. A surrogate stays if
    /// a program here would notice its end. `all` has parents first.
    pub fn renew_for_forks(&self, all: &mut [Lineage], group: &[Pid]) -> io::Result<()> {
        let Some(&first) = group.first() else { return Ok(()) };
        // Find the highest task that would pass its lack of privileges on to the first one.
        let (mut at, mut top) = (first, None);
        for lineage in all.iter().rev() {
            if lineage.pid != at {
                continue;
            }
            match self.nest.host_pid(at)? {
                Some(host) if !lineage.needs_new_task && self.is_unconfined(host) => break,
                Some(_) => top = Some(at),
                None => {}
            }
            at = lineage.ppid;
        }
        if at != INIT && self.nest.host_pid(at)?.is_some_and(|host| !self.is_unconfined(host)) {
            return Ok(());
        }
        let (mut renewed, mut watchers) = (BTreeSet::new(), None);
        for lineage in all {
            let is_wanted = top.map_or(lineage.ppid == first && group.contains(&lineage.pid), |it| {
                it == lineage.pid
            });
            if renewed.contains(&lineage.ppid) {
                lineage.needs_new_task = true;
            } else if !is_wanted {
                continue;
            } else if !std::mem::replace(&mut lineage.needs_new_task, true)
                && let Some(host) = self.nest.host_pid(lineage.pid)?
            {
                let (watched, senders) = &*watchers.get_or_insert_with(|| (self.with_pidfds(), self.senders()));
                // At the home of a PID the kernel alone answers kill(2), and finds no task between the old and the new one.
                let is_missed = |(pid, host): (Pid, i32)| {
                    watched.contains(&host)
                        || self.hidden.kind(pid) == Some(HiddenKind::Departed) && may_signal(senders, host)
                };
                let mut ending = descendants_of(host).into_iter().chain([(lineage.pid, host)]);
                lineage.needs_new_task = !ending.any(is_missed) && self.examine_fitness(lineage, host)?.is_none();
            }
            renewed.extend(lineage.needs_new_task.then_some(lineage.pid));
        }
        Ok(())
    }

    /// Whether a child of this task could become any process.
    fn is_unconfined(&self, host: i32) -> bool {
        let (dir, init) = (ProcDir::process(host), ProcDir::process(self.nest.init_pid()));
        let rights = |dir: &ProcDir| {
            dir.status()
                .ok()
                .map(|it| (it.capabilities[1], it.capabilities[3], it.no_new_privs))
        };
        rights(&dir) == rights(&init) && can_clone(host) && dir.link("root").is_ok_and(|it| it.parent().is_none())
    }

    /// The programs here that can name the PIDs of the nest.
    fn senders(&self) -> Vec<Status> {
        let mut tasks = descendants_of(self.nest.init_pid());
        tasks.retain(|&(pid, host)| pid.0 > LAST_OWN_PID && self.hidden.kind(pid).is_none() && !has_ended(host));
        let all = tasks
            .into_iter()
            .filter_map(|(_, host)| ProcDir::process(host).status().ok());
        all.filter(|it| it.inner_ids().is_none()).collect()
    }

    /// The tasks of which a program here has a pidfd, by their PIDs on the machine.
    fn with_pidfds(&self) -> BTreeSet<i32> {
        let (tasks, mut found) = (descendants_of(self.nest.init_pid()), BTreeSet::new());
        for (_, host) in tasks.into_iter().filter(|(pid, _)| self.hidden.kind(*pid).is_none()) {
            let dir = ProcDir::process(host);
            let task = |number: i32| -> Option<i32> {
                dir.link(&format!("fd/{number}"))
                    .ok()
                    .filter(|it| it.as_os_str() == "anon_inode:[pidfd]")?;
                let info = dir.text(&format!("fdinfo/{number}")).ok()?;
                info.lines()
                    .find_map(|line| line.strip_prefix("Pid:"))?
                    .trim()
                    .parse()
                    .ok()
            };
            found.extend(dir.numbers("fd").unwrap_or_default().into_iter().filter_map(task));
        }
        found
    }

    /// Readies a surrogate for forked memory. Returns `false` if it would lose that, and its user could read it meanwhile.
    pub fn begin_holding(&self, host: i32) -> io::Result<bool> {
        const PR_SET_THP_DISABLE: u64 = 41;
        if !may_unshare(&ProcDir::process(host).status()?) {
            return Ok(false);
        }
        // The restore takes this back, also from its forks.
        dunlin_sys::inspect::set_prompt(host, true);
        // A daemon may have died in an earlier arrival.
        self.empty(host)?;
        // Otherwise each scattered page could take a huge one. The restore sets the process's own choice.
        self.with_calls(host, |thread, at| {
            Ok(thread.inject(at, nr::PRCTL, [PR_SET_THP_DISABLE, 1, 0, 0, 0, 0])?)
        })?;
        Ok(true)
    }

    /// Gives a surrogate empty memory. Returns `false` if it has no room there.
    pub fn map(&self, host: i32, area: ForkedArea) -> io::Result<bool> {
        self.with_calls(host, |thread, at| Ok(thread.inject(at, nr::MMAP, area.mmap())? >= 0))
    }

    /// Gives the surrogate of a process the private mappings of its files, with the written pages. So its forks need not
    /// make them. What cannot be opened is left to the restore.
    pub fn hold_files(&self, host: i32, plan: Plan, files: &NestFiles<'_>) -> io::Result<ForkedFiles> {
        let (rights, mut space) = (plan.image.traits.rights(), plan.image.space);
        if let Some(why) = space.unsound() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let pages = PageStore::from_iter(split(&plan.file_pages).map(|(address, page)| (address, page.into())));
        let held = Vec::from_iter(
            space
                .mappings
                .iter()
                .filter(|it| ForkedFiles::behind(it, &space).is_some()),
        );
        let wanted = held
            .chunk_by(|one, next| one.kind.file() == next.kind.file())
            .filter_map(|parts| {
                let (file, _) = ForkedFiles::behind(parts[0], &space)?;
                Some((parts, files.open(file, OFlags::RDONLY, Use::Content, &rights).ok()?))
            });
        space.mappings = self.map_files((plan.image.lineage.pid, host), wanted)?;
        let memory = vmcopy::open_mem_writable(host)?;
        vmcopy::overriding(host, || {
            let ranges = space.mappings.iter().map(|mapping| mapping.start..mapping.end);
            let mut written = ranges.flat_map(|range| pages.range(range));
            written.try_for_each(|(address, page)| vmcopy::write(&memory, *address, page))
        })?;
        Ok(ForkedFiles { space, pages })
    }

    /// Returns the mappings for which the surrogate has room.
    fn map_files<'a>(
        &self,
        (pid, host): (Pid, i32),
        wanted: impl Iterator<Item = (&'a [&'a Mapping], OwnedFd)>,
    ) -> io::Result<Vec<Mapping>> {
        let flags = u64::from((MapFlags::PRIVATE | MapFlags::FIXED_NOREPLACE).bits());
        let options = Options {
            follow: true,
            suspend_seccomp: true,
            ..Options::default()
        };
        self.with_calls(host, |thread, at| {
            let mut made = Vec::new();
            for (parts, file) in wanted {
                // A plan does not tell the size of a volume's file.
                let end = rustix::fs::fstat(&file).map_or(0, |it| (it.st_size as u64).next_multiple_of(PAGE));
                let fd = self
                    .installer
                    .install_anywhere(thread, at, pid, file, options)
                    .map_err(other)? as u64;
                for &it in parts {
                    if let MappingKind::PrivateFile { offset, .. } = it.kind
                        && offset.saturating_add(it.end - it.start) <= end
                    {
                        let arguments = [it.start, it.end - it.start, u64::from(it.protection), flags, fd, offset];
                        made.extend((thread.inject(at, nr::MMAP, arguments)? >= 0).then(|| it.clone()));
                    }
                }
                thread.inject(at, nr::CLOSE, [fd, 0, 0, 0, 0, 0])?;
            }
            Ok(made)
        })
    }

    /// Takes all forked memory from a surrogate.
    pub fn empty(&self, host: i32) -> io::Result<()> {
        let dir = ProcDir::process(host);
        let (program, mut all) = (dir.link("exe")?, maps::parse(&dir.bytes("maps")?)?);
        let is_own = |name: &[u8]| name == program.as_os_str().as_encoded_bytes() || name.starts_with(b"[");
        all.retain(|it| it.name == b"[heap]" || !is_own(&it.name));
        if all.is_empty() || !dunlin_sys::surrogate::is_one(host) {
            return Ok(());
        }
        self.with_calls(host, |thread, at| {
            for it in all {
                thread.inject(at, nr::MUNMAP, [it.start, it.length(), 0, 0, 0, 0])?;
            }
            Ok(())
        })
    }

    /// `work` gets the stopped surrogate, and the address of a `syscall` instruction.
    fn with_calls<T>(&self, host: i32, work: impl FnOnce(&Stopped, u64) -> io::Result<T>) -> io::Result<T> {
        self.with_stopped(host, |thread| {
            work(thread, syscall_instruction(&ProcDir::process(host)).map_err(other)?)
        })
    }
}

/// Whether one of `senders` has the right to signal a task, or can take it.
fn may_signal(senders: &[Status], host: i32) -> bool {
    const CAP_KILL: u64 = 1 << 5;
    ProcDir::process(host).status().is_ok_and(|target| {
        let is_same_user = |it: &Status| it.uids.iter().any(|uid| target.uids.contains(uid));
        senders
            .iter()
            .any(|it| it.capabilities[1] & CAP_KILL != 0 || is_same_user(it))
    })
}
