//! Containers: docs/reference/containers.md.

mod busy;
mod commands;
pub mod compose;
mod enclosed;
mod escapes;
mod failover;
mod images;
mod jobs;
mod layers;
mod listing;
mod mounts;
mod moves;
mod options;
mod podman;
mod private;
mod sandboxes;
mod servers;
mod settings;

use crate::support::commands::must;
use crate::support::outside::Outside;
use crate::support::{Workshop, program};
use dunlin_lab::harness::binary_under_test;
use dunlin_lab::{Lab, Options};
use dunlin_proto::ids::Pid;
use std::process::{Command, Output};

/// A lab, and an image of `scripts/make-image`.
pub struct Dock {
    pub lab: Lab,
    workshop: Workshop,
    image: String,
}

impl Dock {
    fn new(name: &str, image: &str) -> Dock {
        let options = Options {
            gateway: "n1,n2,n3".into(),
            ..Options::default()
        };
        Dock::with(name, image, &options)
    }

    pub fn with(name: &str, image: &str, options: &Options) -> Dock {
        let (lab, workshop) = (Lab::up(name, options), Workshop::new(name));
        let this = Dock {
            image: format!("oci:{}:{image}", workshop.path("layout").display()),
            lab,
            workshop,
        };
        this.sh(&format!(
            "{}/../scripts/make-image layout {image}",
            env!("CARGO_MANIFEST_DIR")
        ));
        this
    }

    /// Runs a script in the workshop.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(self.workshop.path(""))
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn run(&self, words: &[&str]) -> Output {
        self.lab
            .dunlin(&[&["--node", "n1", "run", "--image", &self.image], words].concat())
    }

    /// Starts the container `box` on n1.
    #[track_caller]
    fn start(&self, words: &[&str]) -> Pid {
        Pid(said(&self.run(&[&["-d", "--name", "box"], words].concat()), 0)
            .lines()
            .next()
            .unwrap()
            .parse()
            .unwrap())
    }

    /// What `dunlin inspect` shows of that container.
    #[track_caller]
    fn inspect(&self) -> serde_json::Value {
        serde_json::from_str(&must(&self.lab, &["--node", "n3", "inspect", "box"])).unwrap()
    }

    /// Runs a script in that container.
    #[track_caller]
    fn exec(&self, script: &str) -> String {
        must(&self.lab, &["--node", "n3", "exec", "box", "sh", "-ec", script])
    }
}

/// The directories of containers on all nodes.
fn directories(it: &Dock) -> String {
    ["n1", "n2", "n3"]
        .map(|node| {
            it.lab
                .node(node)
                .run(&["ls", "/var/lib/dunlin-containers"])
                .wait()
                .stdout
        })
        .concat()
}

/// All that a command has printed, which must have ended with this code.
#[track_caller]
fn said(output: &Output, code: i32) -> String {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[track_caller]
fn has(text: String, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text}");
}

/// The run `box` of programs/confined.py, on n1.
struct Confined(Outside);

impl Confined {
    /// `words` come between `dunlin run` and Python's command line.
    fn start(lab: &Lab, words: &[&str]) -> Confined {
        let (binary, text) = (
            binary_under_test(),
            std::fs::read_to_string(program("confined.py")).unwrap(),
        );
        let run = [
            binary.to_str().unwrap(),
            "--lab",
            lab.name(),
            "--node",
            "n1",
            "run",
            "--name",
            "box",
        ];
        let mut this = Confined(Outside::start(
            lab,
            &[&run, words, &["/usr/bin/python3", "-c", &text]].concat(),
        ));
        assert_eq!(this.ask("1"), "1");
        this
    }

    fn ask(&mut self, line: &str) -> String {
        self.0.say(line);
        self.0.line()
    }

    #[track_caller]
    fn does(&mut self, line: &str) {
        assert_eq!(self.ask(&format!("exec({line:?})")), "None", "{line}");
    }
}
