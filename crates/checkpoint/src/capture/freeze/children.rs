//! Reads the children of a stopped process, and which of their changes the process has not waited for yet.
//!
//! Nothing is taken from the process: it can still wait for all of them.

use crate::capture::freeze::Frozen;
use dunlin_process::error::CaptureError;
use dunlin_process::image::{Child, ChildStop, Lineage};
use dunlin_process::namespaces::InnerPids;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::{Call, Script};
use std::collections::BTreeMap;

/// The processes of a move as their parents see them, by their PIDs on this machine.
pub(crate) type Along = BTreeMap<i32, (Child, InnerPids)>;

impl Frozen {
    /// Its entry in [`Along`]. It has the group and session of its own essence.
    pub(crate) fn as_child(&self, comm: &[u8]) -> (Child, InnerPids) {
        let [pid, pgid, sid] = self.status.nest_ids().map(Pid);
        let child = Child {
            pid,
            pgid,
            sid,
            along: true,
            continued: false,
            ended: None,
            stop: self.is_stopped().then_some(ChildStop { waitable: false }),
            comm: comm.to_vec(),
        };
        (child, InnerPids::of(&self.status, &[]))
    }

    /// The PIDs on this machine of the children that it had when it stopped.
    pub fn children(&self) -> &[i32] {
        &self.children
    }

    /// Adds the question whether the process has any child. A program with seccomp filters of its own is not asked,
    /// because they may forbid the call.
    pub(crate) fn ask_for_children(&self, script: &mut Script<'_>) -> Option<Call> {
        const P_ALL: u64 = 0;
        /// WEXITED, WNOHANG, WNOWAIT, __WALL.
        const ANY: u64 = 4 | 1 | 0x0100_0000 | 0x4000_0000;
        let may = self.source.plan.image.seccomp.is_empty();
        may.then(|| script.attempt("waitid", nr::WAITID, &[P_ALL, 0, 0, ANY, 0]))
    }

    /// Finds out which stops and continuations of its children the process has not waited for yet. `None` if there was
    /// nothing to ask. Otherwise, returns the signal that stops the process by now, if there is one.
    pub(crate) fn ask_of_children(
        &self,
        Lineage { children, inner, .. }: &mut Lineage,
    ) -> Result<Option<Option<i32>>, CaptureError> {
        const P_PID: u64 = 1;
        /// WSTOPPED, WCONTINUED, WNOHANG, WNOWAIT.
        const WHICH: u64 = 2 | 8 | 1 | 0x0100_0000;
        const CLD_STOPPED: i32 = 5;
        const CLD_CONTINUED: i32 = 6;
        let mut script = Script::new(&self.source.foothold.arena);
        let mut asked = Vec::new();
        for child in children.iter_mut().filter(|child| child.ended.is_none()) {
            // That takes thousands of children.
            if !script.has_room() {
                break;
            }
            let pid = inner.own(child.pid).0 as u64;
            let info = script.bytes(&[0; 128]);
            script.attempt("waitid", nr::WAITID, &[P_PID, pid, info.address, WHICH, 0]);
            asked.push((child, info));
        }
        if asked.is_empty() {
            return Ok(None);
        }
        let answers = script.run(self.leader()?)?;
        for (child, info) in asked {
            // si_code is 0 if there is nothing to wait for.
            let news = answers.bytes(info)[8..12].to_vec();
            match &mut child.stop {
                Some(stop) => stop.waitable = news == CLD_STOPPED.to_le_bytes(),
                None => child.continued = news == CLD_CONTINUED.to_le_bytes(),
            }
        }
        Ok(Some(answers.stopped_by()))
    }
}

/// The living children and the zombies of a process. Keepers of images are left out, because the program does not know
/// them. `inner` gets their inner PIDs, if the process has one.
pub(crate) fn children(dir: &ProcDir, along: &Along, inner: &mut InnerPids) -> Result<Vec<Child>, CaptureError> {
    let mut children = Vec::new();
    for host in dir.children()? {
        if let Some((child, ids)) = along.get(&host) {
            children.push(child.clone());
            inner.add_child(ids);
            continue;
        }
        let child = ProcDir::process(host);
        let (Ok(status), Ok(stat)) = (child.status(), child.stat()) else {
            continue;
        };
        inner.add_child(&InnerPids::of(&status, &[]));
        // This is a dead keeper that nobody has reaped, because its daemon was killed.
        if status.state == 'Z' && stat.exit_signal == 0 {
            continue;
        }
        let [pid, pgid, sid] = status.nest_ids().map(Pid);
        let stopped = status.state == 'T';
        children.push(Child {
            pid,
            pgid,
            sid,
            along: false,
            continued: false,
            ended: (status.state == 'Z').then_some(stat.exit_code),
            stop: stopped.then_some(ChildStop { waitable: false }),
            comm: stat.comm,
        });
    }
    Ok(children)
}

/// Corrects the list for a child that has ended since it was read, if the SIGCHLD of that end is among the captured
/// signals. The process would otherwise get that signal a second time, when its new node learns of the end.
pub(crate) fn note_late_end(dir: &ProcDir, listed: &mut Vec<Child>, pending: &[Vec<u8>]) -> Result<(), CaptureError> {
    const SIGCHLD: i32 = 17;
    /// CLD_EXITED, CLD_KILLED and CLD_DUMPED.
    const ENDS: [i32; 3] = [1, 2, 3];
    let word = |info: &[u8], at: usize| Some(i32::from_le_bytes(*info.get(at..)?.first_chunk()?));
    let ended = pending.iter().find_map(|info| {
        let is_end = word(info, 0)? == SIGCHLD && ENDS.contains(&word(info, 8)?);
        word(info, 16).filter(|_| is_end).map(Pid)
    });
    let is_late = |child: &Child| Some(child.pid) == ended && child.ended.is_none() && !child.along;
    let Some(at) = listed.iter().position(is_late) else {
        return Ok(());
    };
    let mut now = children(dir, &Along::new(), &mut InnerPids::default())?.into_iter();
    match now.find(|child| Some(child.pid) == ended) {
        Some(child) if child.ended.is_some() => listed[at] = child,
        // The signal is of an earlier child with this PID.
        Some(_) => {}
        // With SA_NOCLDWAIT, it has left no zombie.
        None => drop(listed.remove(at)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{WaitId, WaitIdOptions, waitid};
    use std::process::{Command, Stdio};

    #[test]
    fn a_child_whose_signal_is_captured_counts_as_ended() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let (dir, pid) = (ProcDir::process(std::process::id() as i32), child.id() as i32);
        let mut listed = children(&dir, &Along::new(), &mut InnerPids::default()).unwrap();
        drop(child.stdin.take());
        let id = WaitId::Pid(rustix::process::Pid::from_child(&child));
        waitid(id, WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        let mut end_with = |pending: &[Vec<u8>]| {
            note_late_end(&dir, &mut listed, pending).unwrap();
            listed.iter().find(|child| child.pid == Pid(pid)).unwrap().ended
        };
        assert_eq!(end_with(&[]), None);
        assert_eq!(end_with(&[[17, 0, 1, 0, pid].map(i32::to_le_bytes).concat()]), Some(0));
        child.wait().unwrap();
    }
}
