//! Finds out whether a thread is in a Landlock domain. A move cannot carry the domain, so such a process does not move.
//!
//! Neither /proc nor a system call shows the domain. But a thread in a domain cannot inspect a process outside of it,
//! whatever other rights it has (landlock(7), "Ptrace restrictions"). So each thread compares itself with an *outsider*
//! by kcmp(2), which changes nothing.
//!
//! The outsider is in no domain. It has the thread's real user and group and no capabilities, and it is dumpable. So the
//! comparison fails with EPERM only because of Landlock or of another security module that confines the thread. The
//! caller provides the outsider, see [`Namespace::outsider`](crate::surroundings::Namespace::outsider).

use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::script::{Answers, Call, Script};

const KCMP_VM: u64 = 1;
const EPERM: i64 = -1;

/// The two processes that a thread compares.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    /// The process of the thread that runs the comparison.
    pub process: Pid,
    /// The process outside of any domain.
    pub outsider: Pid,
}

/// The obstacle for a confined thread.
pub fn refused(pid: Pid, tid: Pid) -> Obstacle {
    obstacle(
        pid,
        "permission",
        format_args!("thread {tid}"),
        "it is confined by Landlock (or another security module), and would be free after a move",
        "keep the process on this node, or run it without its sandbox",
    )
}

/// Adds the comparison to the script of a thread.
pub fn ask(script: &mut Script<'_>, comparison: Option<Comparison>) -> Option<Call> {
    let Comparison { process, outsider } = comparison?;
    let arguments = [process.0 as u64, outsider.0 as u64, KCMP_VM, 0, 0];
    Some(script.attempt("kcmp", nr::KCMP, &arguments))
}

/// Whether the comparison failed because the thread is confined.
pub fn is_confined(answers: &Answers<'_>, asked: Option<Call>) -> bool {
    asked.is_some_and(|asked| answers.of(asked) == EPERM)
}
