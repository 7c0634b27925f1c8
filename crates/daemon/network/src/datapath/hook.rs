//! Runs the operator's program that has the outside address routed to a new gateway, where ARP does not do that.
//!
//! The gateway's timer drives it and never waits for it, because that timer must also notice a lost lease.

use super::{Datapath, Inner};
use dunlin_peers::failure::failure;
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, OutsideRequest};
use dunlin_sys::mutex::lock;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a hook may run.
pub const RUNS_WITHIN: Duration = Duration::from_secs(60);
/// The pause before a failed hook runs again. Providers limit the rate of requests.
const REPEAT_AFTER: Duration = Duration::from_secs(3);

/// Asks the gateway why the last run of its hook has failed.
#[derive(Debug, Serialize, Deserialize)]
struct GetHookFault;

request!(GetHookFault, "hook fault", Option<String>);

/// The hook of a node. It has a turn while the node is the gateway under one setting.
#[derive(Default)]
pub(super) struct Hook(Mutex<Option<Turn>>);

struct Turn {
    setting: OutsideRequest,
    step: Step,
    /// It stays while the hook runs again.
    fault: Option<String>,
}

enum Step {
    Due(Instant),
    Runs(Group, Instant),
    Done,
}

/// The processes of a hook. They end with this value, so that a late one cannot take the route from the next gateway.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// Fails unless the path names a program that only root can change or replace.
pub(super) fn check(path: &Path) -> io::Result<()> {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    const STICKY: u32 = 0o1000;
    let real = fs::canonicalize(path)?;
    if real != path {
        return Err(io::Error::other(format!(
            "its whole path without links is {}",
            real.display()
        )));
    }
    for part in path.ancestors() {
        let found = fs::metadata(part)?;
        let is_guarded = found.mode() & WRITABLE_BY_OTHERS == 0 || (found.is_dir() && found.mode() & STICKY != 0);
        if found.uid() != 0 || !is_guarded {
            return Err(io::Error::other(format!(
                "others than root can change {}",
                part.display()
            )));
        }
    }
    let program = fs::metadata(path)?;
    let is_program = program.is_file() && program.mode() & 0o100 != 0;
    is_program
        .then_some(())
        .ok_or_else(|| io::Error::other("it is no executable file"))
}

fn start(path: &str, setting: &OutsideRequest, node: &str) -> io::Result<Group> {
    check(path.as_ref())?;
    let mut command = dunlin_sys::spawn::as_roots_job(path);
    command.args(setting.addresses.iter().map(ToString::to_string));
    command.env("DUNLIN_GATEWAY", node);
    command.process_group(0).stdout(Stdio::null()).spawn().map(Group)
}

impl Turn {
    fn advance(&mut self, path: &str, node: &str) -> io::Result<()> {
        match &mut self.step {
            Step::Due(at) if *at <= Instant::now() => {
                self.step = Step::Runs(start(path, &self.setting, node)?, Instant::now());
            }
            Step::Runs(group, since) => match group.0.try_wait()? {
                Some(status) if status.success() => (self.step, self.fault) = (Step::Done, None),
                Some(status) => return Err(io::Error::other(format!("it has ended with {status}"))),
                None if since.elapsed() > RUNS_WITHIN => {
                    return Err(io::Error::other(format!("it has not ended within {RUNS_WITHIN:?}")));
                }
                None => {}
            },
            Step::Due(_) | Step::Done => {}
        }
        Ok(())
    }
}

impl Hook {
    /// Takes the next step on the gateway, which has this name and the addresses of the setting.
    pub fn advance(&self, setting: &OutsideRequest, node: &str) {
        let mut turn = lock(&self.0);
        turn.take_if(|turn| turn.setting != *setting);
        let Some(path) = &setting.hook else { return };
        let turn = turn.get_or_insert_with(|| Turn {
            setting: setting.clone(),
            step: Step::Due(Instant::now()),
            fault: None,
        });
        if let Err(error) = turn.advance(path, node) {
            tracing::warn!(%error, path, "the hook of the gateway has failed");
            turn.fault = Some(format!("the hook {path} fails on {node}: {error}"));
            turn.step = Step::Due(Instant::now() + REPEAT_AFTER);
        }
    }

    /// This node is not the gateway.
    pub fn end(&self) {
        lock(&self.0).take();
    }

    /// Whether the setting needs no further run of a hook here.
    pub fn is_done(&self, setting: &OutsideRequest) -> bool {
        let is_over = |turn: &Turn| turn.setting == *setting && matches!(turn.step, Step::Done);
        setting.hook.is_none() || lock(&self.0).as_ref().is_some_and(is_over)
    }

    fn fault(&self) -> Option<String> {
        lock(&self.0).as_ref()?.fault.clone()
    }
}

pub(super) fn serve_peers(inner: &Arc<Inner>, handlers: &mut RequestHandlers) {
    handlers.add(inner, |inner, _, GetHookFault| Ok(inner.hook.fault()));
}

impl Datapath {
    /// Whether a hook moves the outside address.
    pub fn has_hook(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|inner| lock(&inner.outside).wanted.hook.is_some())
    }

    /// Why the last run of the hook on the present gateway has failed.
    pub fn hook_fault(&self, peers: &Peers) -> Option<Failure> {
        let gateway = self.gateway().filter(|_| self.has_hook())?;
        let fault = peers.ask_within(gateway, &GetHookFault, LOOK_WITHIN).ok()??;
        let hint = "its errors are in the log of that node's daemon; it is repeated until it succeeds";
        Some(failure(FailureKind::Other, fault, Some(hint)))
    }
}
