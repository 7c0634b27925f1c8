//! Types a recipe into one shell for each host, as its reader would.
//!
//! A lab has no `/srv` and no names for its nodes. So these are replaced, and nothing else is.

use crate::support::Workshop;
use crate::support::manual::{Step, steps};
use crate::support::outside::Outside;
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

/// Begins the line that a shell prints after each command, with the exit code.
const ENDED: &str = "-- exit code ";

/// Somebody who follows a section of docs/recipes.md.
pub struct Reader {
    steps: VecDeque<Step>,
    shells: BTreeMap<String, Outside>,
    /// Two nodes with one network device each. They share no files but those of [`Reader::srv`].
    pub lab: Lab,
    workshop: Workshop,
}

impl Reader {
    #[track_caller]
    pub fn new(name: &str, heading: &str, cpu_percent: Option<u32>) -> Reader {
        let workshop = Workshop::new(name);
        let binary = binary_under_test().canonicalize().expect("the binary");
        std::os::unix::fs::symlink(binary, workshop.subdir("bin").join("dunlin")).expect("a link to it");
        let options = Options {
            nodes: 2,
            single_device: true,
            gateway: String::new(),
            files: Files::Own(vec![workshop.subdir("srv")]),
            cpu_percent,
            ..Options::default()
        };
        Reader {
            steps: steps("docs/recipes.md", heading).into(),
            shells: BTreeMap::new(),
            lab: Lab::up(name, &options),
            workshop,
        }
    }

    /// What stands for a path below `/srv`.
    pub fn srv(&self, path: &str) -> PathBuf {
        self.workshop.path("srv").join(path)
    }

    /// Gives the next commands, up to the first one that contains `words`. Returns the output of that one.
    #[track_caller]
    pub fn follow_to(&mut self, words: &str) -> String {
        loop {
            let Some(step) = self.steps.pop_front() else {
                panic!("the recipe has no further command with {words:?}");
            };
            let said = self.give(&step.host, &step.command);
            for shown in &step.output {
                assert!(said.lines().any(|line| line == shown), "no line {shown:?} in {said}");
            }
            if step.command.contains(words) {
                return said;
            }
        }
    }

    /// Gives a command in a host's shell, and returns its output. It must succeed.
    #[track_caller]
    pub fn give(&mut self, host: &str, command: &str) -> String {
        println!("{host}: {command}");
        let mut command = command.replace("/srv/", self.srv("").to_str().expect("a path that is text"));
        for (node, slot) in [("n1", 1), ("n2", 2)] {
            for before in ["-h ", "HOST="] {
                let address = self.lab.layout().address(slot);
                command = command.replace(&format!("{before}{node}"), &format!("{before}{address}"));
            }
        }
        let shell = self.shells.entry(host.into());
        let shell = shell.or_insert_with(|| log_in(&self.lab, &self.workshop, host));
        // The shell's own input has the commands, so no command may read it.
        shell.say(&format!(
            "{{ {command}\n}} </dev/null 2>&1; printf '\\n{ENDED}%s\\n' $?"
        ));
        let mut said = String::new();
        loop {
            let line = shell.line();
            if let Some(code) = line.strip_prefix(ENDED) {
                assert_eq!(code, "0", "the exit code of {command}");
                return said.trim().into();
            }
            println!("    {line}");
            said.push_str(&line);
            said.push('\n');
        }
    }

    /// Checks that no command of the recipe was left out.
    #[track_caller]
    pub fn finish(self) {
        assert!(self.steps.is_empty(), "not given: {:#?}", self.steps);
    }
}

/// Starts a shell in an empty home directory, with none of the test's environment.
fn log_in(lab: &Lab, workshop: &Workshop, host: &str) -> Outside {
    let home = workshop.subdir(host).display().to_string();
    let variables = [
        format!("HOME={home}"),
        format!("PATH={}:/usr/sbin:/usr/bin:/sbin:/bin", workshop.path("bin").display()),
        format!("DUNLIN_LAB={}", lab.name()),
        format!("DUNLIN_NODE={host}"),
    ];
    let mut argv = vec!["env", "--ignore-environment", "--chdir", &home];
    argv.extend(variables.iter().map(String::as_str));
    argv.push("bash");
    let mut shell = Outside::on(lab, host, &argv);
    shell.say("umask 022");
    shell
}
