//! Knows which process groups may have members on other nodes. A signal to any other group needs no daemon.

use super::movers::Movers;
use dunlin_proto::ids::{LAST_OWN_PID, Modulus, Pid, Slot};
use dunlin_sys::inspect::process_group;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use std::collections::BTreeSet;
use std::sync::Mutex;

#[derive(Debug)]
pub struct SpreadGroups {
    modulus: Modulus,
    own: Slot,
    /// The groups of this node that have had a surrogate. A number that is used again only costs a question.
    known: Mutex<BTreeSet<i32>>,
}

impl SpreadGroups {
    pub fn new(modulus: Modulus, own: Slot) -> SpreadGroups {
        let known = Mutex::default();
        SpreadGroups { modulus, own, known }
    }

    /// The process of a surrogate may also begin a group of its own.
    pub fn add(&self, surrogate: Pid) {
        let groups = process_group(surrogate.0).into_iter().chain([surrogate.0]);
        lock(&self.known).extend(groups.filter(|group| self.is_own(*group)));
    }

    /// Whether the kernel can reach all that a thread names by this first argument of kill(2).
    pub fn is_local(&self, caller: i32, target: i32) -> bool {
        let group = match target {
            -1 | 1.. => return false,
            0 => process_group(caller).unwrap_or(0),
            _ => target.wrapping_neg(),
        };
        group <= LAST_OWN_PID || self.is_own(group) && !lock(&self.known).contains(&group)
    }

    /// Whether the kernel can answer a thread's setpgid(2) of this process, because no move has touched that. 0 is the caller.
    pub fn is_unmoved(&self, caller: i32, target: i32, movers: &Movers) -> bool {
        let has_stayed = |pid: i32| pid <= LAST_OWN_PID || self.is_local(caller, -pid) && !movers.has(caller, pid);
        match ProcDir::process(caller).status() {
            // The processes of an inner PID namespace move together.
            Ok(own) if own.ns_pids.len() > 1 && target == 0 => true,
            Ok(own) if own.ns_pids.len() > 1 => has_stayed(own.tgid),
            // A process has surrogates where it was, and where its parent or a descendant is.
            Ok(own) if [0, own.tgid].contains(&target) => {
                is_new_in_dunlin(&own)
                    || has_stayed(own.tgid) && !movers.has(caller, own.ppid) && !movers.may_descend_from(caller)
            }
            Ok(_) => has_stayed(target),
            Err(_) => true,
        }
    }

    pub fn is_own(&self, group: i32) -> bool {
        self.modulus.home(Pid(group)) == Some(self.own)
    }
}

/// Whether a thread's signal to this PID stays on this node. The daemon would only let such a call go on.
pub fn names_program_here(caller: i32, target: i32, movers: &Movers) -> bool {
    let status = |pid| ProcDir::process(pid).status();
    // A surrogate blocks all signals until it is registered, so the order of the two questions matters.
    let is_program = || status(target).is_ok_and(|it| !is_being_made(&it)) && !movers.has(caller, target);
    // The processes of an inner PID namespace move together.
    target > 0 && (is_program() || status(caller).is_ok_and(|own| own.ns_pids.len() > 1))
}

/// Whether a task is a new child of init, or a new keeper. A program can block all signals too, but has an exit signal.
fn is_new_in_dunlin(task: &Status) -> bool {
    let is_keeper = || ProcDir::process(task.tgid).stat().is_ok_and(|it| it.exit_signal == 0);
    is_being_made(task) && (has_no_session(task) || is_keeper())
}

fn has_no_session(task: &Status) -> bool {
    task.ns_sids.first().is_none_or(|session| *session <= 1)
}

/// Whether a task is new, and its maker waits for it: a child of init, a keeper, or a child of posix_spawn(3). The last two
/// block even the signals of libc.
fn is_being_made(task: &Status) -> bool {
    const SIGKILL_AND_SIGSTOP: u64 = 1 << 8 | 1 << 18;
    has_no_session(task) || task.blocked | SIGKILL_AND_SIGSTOP == u64::MAX
}
