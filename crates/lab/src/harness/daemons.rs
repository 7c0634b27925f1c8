//! The daemons of a lab: a test stops, kills, upgrades and starts them.

use super::Lab;
use crate::processes::Identity;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stall::closer;
use std::path::Path;
use std::time::{Duration, Instant};

impl Lab {
    /// The daemon of a node, if it is alive.
    #[track_caller]
    pub fn daemon(&self, node: &str) -> Option<Identity> {
        let file = self.layout.node_dir(node).join("daemon.pid");
        let text = std::fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        let pid = text.split_ascii_whitespace().next().and_then(|n| n.parse().ok());
        Identity::of(pid.unwrap_or_else(|| panic!("{}: {text}", file.display()))).filter(|daemon| daemon.is_alive())
    }

    /// Sends a signal to a node's daemon. After SIGKILL, waits until the daemon has ended and its descriptors are closed.
    /// After SIGSTOP, waits until none of its threads runs.
    #[track_caller]
    pub fn signal_daemon(&self, node: &str, signal: i32) {
        let file = self.layout.node_dir(node).join("daemon.pid");
        let text = std::fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        let pid = text.split_ascii_whitespace().next().and_then(|n| n.parse().ok());
        let pid: i32 = pid.unwrap_or_else(|| panic!("{}: {text}", file.display()));
        let daemon = Identity::of(pid).unwrap_or_else(|| panic!("{node} has no daemon"));
        let process = rustix::process::Pid::from_raw(pid).expect("a PID");
        let signal = rustix::process::Signal::from_named_raw(signal).expect("a signal");
        let children = ProcDir::process(pid).children_of_thread(pid).unwrap_or_default();
        let is_closer = |child: &i32| {
            ProcDir::process(*child)
                .stat()
                .is_ok_and(|it| it.comm == closer::NAME.to_bytes())
        };
        let closer = children.into_iter().find(is_closer).and_then(Identity::of);
        rustix::process::kill_process(process, signal).unwrap_or_else(|e| panic!("daemon {pid}: {e}"));
        if signal == rustix::process::Signal::KILL {
            daemon.until_ended();
            closer.into_iter().for_each(Identity::until_ended);
        } else if signal == rustix::process::Signal::STOP {
            until_stopped(pid);
        }
    }

    /// Starts a node's daemon again and waits until it answers and sees its peers.
    #[track_caller]
    pub fn start_daemon(&self, node: &str) {
        self.start_daemon_with(node, &self.program, None, &[]);
    }

    /// Like [`Lab::start_daemon`], while the daemons of these other nodes do not answer.
    #[track_caller]
    pub fn start_daemon_without(&self, node: &str, silent: &[&str]) {
        self.start_daemon_with(node, &self.program, None, silent);
    }

    /// Ends a node's daemon as an upgrade does, and starts that of another build.
    #[track_caller]
    pub fn upgrade_daemon(&self, node: &str, program: &Path) {
        let daemon = self.daemon(node).unwrap_or_else(|| panic!("{node} has no daemon"));
        self.signal_daemon(node, 15);
        daemon.until_ended();
        self.start_daemon_with(node, program, None, &[]);
    }

    /// Like [`Lab::start_daemon`], but the daemon kills itself after this many steps (see `dunlin_sys::fuse`).
    #[track_caller]
    pub fn start_daemon_with_fuse(&self, node: &str, steps: u64) {
        self.start_daemon_with(node, &self.program, Some(steps), &[]);
    }

    /// Starts several daemons at the same time, because they may need each other to become ready.
    #[track_caller]
    pub fn start_daemons(&self, nodes: &[&str]) {
        std::thread::scope(|scope| {
            for node in nodes {
                scope.spawn(|| self.start_daemon(node));
            }
        });
    }

    #[track_caller]
    fn start_daemon_with(&self, node: &str, program: &Path, fuse: Option<u64>, silent: &[&str]) {
        let started = crate::up::start_again(&self.layout, program, node, fuse);
        let mut child = started.unwrap_or_else(|e| panic!("the daemon of {node}: {e}"));
        let socket = self.layout.control_socket(node);
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let ready = crate::control::status(&socket, Duration::from_secs(2));
            let sees = |(peer, seen): (&String, &bool)| *seen || silent.contains(&peer.as_str());
            if ready.as_ref().is_ok_and(|s| s.peers.iter().all(sees)) {
                break;
            }
            let ended = child.try_wait().expect("a child can be asked for");
            if fuse.is_some() && ended.is_some() {
                return;
            }
            assert!(ended.is_none(), "the daemon of {node} ended: {ended:?}");
            assert!(
                Instant::now() < deadline,
                "the daemon of {node} is not ready: {ready:?}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
        // Reap the daemon when it ends.
        std::thread::spawn(move || child.wait());
    }
}

/// One thread takes the signal, and the others run until that one has got a CPU. A thread that sleeps in the kernel by then
/// stops before it returns.
#[track_caller]
fn until_stopped(pid: i32) {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let threads = ProcDir::process(pid).threads().unwrap_or_default().into_iter();
        let states = String::from_iter(threads.filter_map(|tid| Some(ProcDir::thread(pid, tid).stat().ok()?.state)));
        if states.contains(['T', 't']) && !states.contains('R') {
            return;
        }
        assert!(Instant::now() < deadline, "daemon {pid} does not stop: {states}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
