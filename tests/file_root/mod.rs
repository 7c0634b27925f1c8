//! A program keeps the files of its first node, on nodes with disks of their own.

mod buffers;
mod caches;
mod datagrams;
mod deaths;
mod devices;
mod directories;
mod fifos;
mod holders;
mod identities;
mod labs;
mod locks;
mod mapped;
pub mod mapped_locks;
mod offsets;
mod open_files;
mod oplocks;
mod redis;
mod replaced;
mod rights;
mod sockets;
mod staying;
mod suites;
mod watches;
mod written;

use crate::support::Workshop;
use crate::support::agent::Agent;
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::os::unix::fs::PermissionsExt;

/// A directory that only n1 has.
pub const OWN: &str = "/var/tmp/own";

/// A lab whose nodes share only the workshop, through which the test talks to its agents.
pub struct Apart {
    pub lab: Lab,
    pub workshop: Workshop,
}

impl Apart {
    pub fn new(name: &str) -> Apart {
        Apart::with(name, Options::default())
    }

    pub fn with(name: &str, options: Options) -> Apart {
        let workshop = Workshop::new(name);
        let options = Options {
            files: Files::Own(vec![workshop.path("").components().collect()]),
            ..options
        };
        let lab = Lab::up(name, &options);
        let made = lab.node("n1").run(&["mkdir", "-m", "1777", OWN]).wait();
        assert_eq!(made.stderr, "");
        Apart { lab, workshop }
    }

    /// Starts an agent on n1 that works in [`OWN`].
    pub fn agent(&self, name: &str) -> Agent {
        let mut agent = Agent::start_detached(&self.lab, &self.workshop, name);
        does(
            &mut agent,
            &[
                &format!("os.chdir('{OWN}')"),
                "import errno, fcntl, mmap, threading, time",
            ],
        );
        // It may become another user.
        let answers = self.workshop.path(&format!("{name}.answers"));
        std::fs::set_permissions(answers, PermissionsExt::from_mode(0o666)).unwrap();
        agent
    }

    /// The PID of a node's file service.
    pub fn service(&self, node: &str) -> i32 {
        self.named("dunlin-files\n", node)
    }

    /// The PID of a node's init.
    pub fn init(&self, node: &str) -> i32 {
        self.named("dunlin-init\n", node)
    }

    pub fn named(&self, name: &str, node: &str) -> i32 {
        named(&self.lab, name, node)
    }

    /// What a script prints that runs in [`OWN`] on n1.
    #[track_caller]
    pub fn at_home(&self, script: &str) -> String {
        let ended = self
            .lab
            .node("n1")
            .run(&["sh", "-ec", &format!("cd {OWN}; {script}")])
            .wait();
        assert_eq!(ended.stderr, "", "{script}");
        ended.stdout
    }
}

/// Whether `dunlin ps` says that a process needs n1 for its files.
pub fn needs_files(lab: &Lab, pid: Pid) -> bool {
    let rows: Vec<serde_json::Value> = serde_json::from_slice(&lab.dunlin(&["ps", "--json"]).stdout).unwrap();
    let row = rows.iter().find(|row| row["pid"] == pid.0).unwrap();
    row["depends_on"]["n1"]
        .as_array()
        .is_some_and(|words| words.contains(&"files".into()))
}

/// Has an agent carry out statements, none of which may fail.
#[track_caller]
pub fn does(agent: &mut Agent, lines: &[&str]) {
    for line in lines {
        let answer = agent.ask(line);
        assert!(!answer.contains("Error"), "{line}: {answer}");
    }
}

/// The PID of the only process of a node that has this name.
pub fn named(lab: &Lab, name: &str, node: &str) -> i32 {
    let services = dunlin_sys::procfs::pids().unwrap().filter(|pid| {
        let read = |name| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        read("comm") == name && read("cgroup").contains(&format!("/{}/{node}", lab.name()))
    });
    let [service] = Vec::from_iter(services)[..] else {
        panic!("{node} has not one {name}")
    };
    service
}
