//! Gives escorts to the threads that init names, and ends one when a debugger asks for its thread.
//! docs/design/nest.md tells why.

use super::{Call, Handler};
use crate::processes::census;
use dunlin_nest::Nest;
use dunlin_nest::wire::ESCORT_LASTS;
use dunlin_process::tracee::escorted;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::escort;
use dunlin_sys::seccomp::{self, Answerer};

/// Gives a thread of the nest an escort, or makes it stay longer. Init is told when that is settled.
pub fn order(nest: &Nest, tid: Pid) {
    if let Ok(Some(host)) = nest.host_pid(tid) {
        let nest = nest.clone();
        escorted::order(tid, host, ESCORT_LASTS, Box::new(move || drop(nest.escorted_soon(tid))));
    }
}

/// Tells the escort of a thread of the nest to end, for init, which tries to attach until it has. This does not wait.
pub fn give_way(nest: &Nest, tid: Pid) {
    if let Ok(Some(host)) = nest.host_pid(tid) {
        escort::cancel(host);
    }
}

/// The handler of the ptrace(2) calls that attach. The kernel carries out each of them.
pub fn handler(nest: Nest) -> Handler {
    let take = move |call: Call| {
        let nest = nest.clone();
        call.answer_by(dunlin_nest::Response::Continue, move |call| {
            if let Some(host) = tracee(&nest, call) {
                escort::give_way(host);
            }
            dunlin_nest::Response::Continue
        });
    };
    Handler {
        answerer: Answerer::Escorts,
        take: Box::new(take),
    }
}

/// The thread that a call names, by its TID on the machine.
fn tracee(nest: &Nest, call: &Call) -> Option<i32> {
    let caller = call.host().ok()?;
    let Some(number) = seccomp::tracee_of(call.arguments) else {
        return Some(caller);
    };
    if let Some(tid) = call.process(1).ok()? {
        return nest.host_pid(tid).ok()?;
    }
    let namespace = |host| ProcDir::process(host).link("ns/pid").ok();
    let own = namespace(caller);
    let members = census::all(nest).into_iter().filter(|it| namespace(it.0) == own);
    let mut threads = members.flat_map(|it| ProcDir::process(it.0).threads().unwrap_or_default());
    threads.find(|tid| ProcDir::process(*tid).status().is_ok_and(|it| it.own_pid() == number))
}
