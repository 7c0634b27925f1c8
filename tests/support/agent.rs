//! A Python program that executes the commands of a test, on whichever node it runs. Commands and answers are lines in
//! files that all nodes see. The test waits for an answer with inotify(7).

use super::{Workshop, program, spec_in};
use dunlin_lab::Lab;
use dunlin_lab::harness::Run;
use dunlin_proto::control::RunSpec;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long an answer may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// A command that keeps its process from moving: it opens `s`, a generic netlink socket.
pub const STICK: &str = "s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 16)";

/// A process that executes the commands of a test.
#[derive(Debug)]
pub struct Agent {
    pub pid: Pid,
    dir: PathBuf,
    name: String,
    /// The number of commands that were sent.
    sent: usize,
}

/// The specification of a run whose program reads the commands for this name.
pub fn agent_spec(workshop: &Workshop, name: &str) -> RunSpec {
    let script = program("agent.py");
    let dir = workshop.path("");
    let argv = [
        "/usr/bin/python3",
        script.to_str().unwrap(),
        dir.to_str().unwrap(),
        name,
    ];
    spec_in(&workshop.path(""), &argv)
}

impl Agent {
    /// Starts a program on n1.
    #[track_caller]
    pub fn start(lab: &Lab, workshop: &Workshop, name: &str) -> (Agent, Run) {
        Agent::start_on(lab, "n1", workshop, name)
    }

    /// Starts a program on a node.
    #[track_caller]
    pub fn start_on(lab: &Lab, node: &str, workshop: &Workshop, name: &str) -> (Agent, Run) {
        let run = lab.node(node).run_as(agent_spec(workshop, name));
        (Agent::attach(workshop, name, run.pid), run)
    }

    /// Its directory in the /proc of this machine, until it moves.
    pub fn on_machine(&mut self) -> ProcDir {
        let nest = self.ask("os.readlink('/proc/self/ns/pid')");
        let pids = std::fs::read_dir("/proc").unwrap().flatten();
        let mut all = pids.flat_map(|entry| entry.file_name().to_string_lossy().parse().map(ProcDir::process));
        let found = all.find(|dir| {
            dir.link("ns/pid").is_ok_and(|it| format!("'{}'", it.display()) == nest)
                && dir.status().is_ok_and(|it| it.ns_pids.last() == Some(&self.pid.0))
        });
        found.unwrap()
    }

    /// Starts a program on n1 that outlives the daemons.
    #[track_caller]
    pub fn start_detached(lab: &Lab, workshop: &Workshop, name: &str) -> Agent {
        let pid = lab.node("n1").run_detached_as(agent_spec(workshop, name));
        Agent::attach(workshop, name, pid)
    }

    /// A handle for a program that runs already.
    pub fn attach(workshop: &Workshop, name: &str, pid: Pid) -> Agent {
        Agent {
            pid,
            dir: workshop.path(""),
            name: name.into(),
            sent: 0,
        }
    }

    /// Makes the process fork a child that reads the commands for this name.
    #[track_caller]
    pub fn fork(&mut self, name: &str) -> Agent {
        let answer = self.ask(&format!("fork_agent('{name}')"));
        let pid = answer.parse().unwrap_or_else(|_| panic!("{answer} is no PID"));
        let mut child = Agent {
            pid: Pid(pid),
            dir: self.dir.clone(),
            name: name.into(),
            sent: 0,
        };
        assert_eq!(child.ask("os.getpid()"), answer);
        child
    }

    /// Sends a command without waiting for the answer.
    pub fn send(&mut self, command: &str) {
        let path = self.dir.join(format!("{}.commands", self.name));
        let mut commands = std::fs::File::options().create(true).append(true).open(path).unwrap();
        commands.write_all(format!("{command}\n").as_bytes()).unwrap();
        self.sent += 1;
    }

    /// Waits for the answer to the last command.
    #[track_caller]
    pub fn answer(&self) -> String {
        let (name, pid, sent) = (&self.name, self.pid, self.sent);
        self.answer_within(PATIENCE)
            .unwrap_or_else(|| panic!("{name} ({pid}) does not answer command {sent}"))
    }

    /// Waits for the answer to the last command, for at most `patience`.
    pub fn answer_within(&self, patience: Duration) -> Option<String> {
        let deadline = Instant::now() + patience;
        let written = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).expect("inotify");
        let events = WatchFlags::CREATE | WatchFlags::MODIFY;
        inotify::add_watch(&written, &self.dir, events).expect("a watch of the workshop");
        loop {
            let answer = self.answered();
            let left = deadline.saturating_duration_since(Instant::now());
            if answer.is_some() || left.is_zero() {
                return answer;
            }
            let left = Timespec {
                tv_sec: left.as_secs() as i64,
                tv_nsec: left.subsec_nanos().into(),
            };
            let _ = poll(&mut [PollFd::new(&written, PollFlags::IN)], Some(&left));
            // Discard the events. The files are read again anyway.
            while rustix::io::read(&written, &mut [0; 4096]).is_ok() {}
        }
    }

    /// The answer to the last command, if it has arrived.
    pub fn answered(&self) -> Option<String> {
        let path = self.dir.join(format!("{}.answers", self.name));
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let mut answers = text.split_inclusive('\n').filter_map(|l| l.strip_suffix('\n'));
        answers.nth(self.sent - 1).map(str::to_owned)
    }

    /// Sends a command and waits for the answer.
    #[track_caller]
    pub fn ask(&mut self, command: &str) -> String {
        self.send(command);
        self.answer()
    }
}
