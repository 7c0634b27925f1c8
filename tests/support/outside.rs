//! Programs outside the nests, on the outside host or on a node's machine, and the TCP counters of the outside host.

use super::program;
use dunlin_lab::Lab;
use dunlin_lab::harness::binary_under_test;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

/// Debian's own Python. Another one in PATH could be the wrapper of a version manager, which would disturb
/// measurements.
pub const PYTHON: &str = "/usr/bin/python3";

/// A program outside the nests. It is killed when this is dropped.
pub struct Outside {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Outside {
    /// Starts a program on the outside host.
    #[track_caller]
    pub fn start(lab: &Lab, arguments: &[&str]) -> Outside {
        Outside::on(lab, "client", arguments)
    }

    /// Starts a program on a node's machine, outside the nest.
    #[track_caller]
    pub fn on(lab: &Lab, node: &str, arguments: &[&str]) -> Outside {
        let mut command = Command::new(binary_under_test());
        command.args(["--lab", lab.name(), "lab", "exec", node, "--"]);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("a program outside the nests");
        let lines = BufReader::new(child.stdout.take().expect("piped"));
        Outside { child, lines }
    }

    /// The next line of the program's output.
    #[track_caller]
    pub fn line(&mut self) -> String {
        let mut line = String::new();
        let length = self.lines.read_line(&mut line).expect("a line");
        assert!(length > 0, "the program outside the nests has ended");
        line.trim_end().into()
    }

    /// Writes a line to the program's input.
    pub fn say(&mut self, line: &str) {
        let mut to = self.child.stdin.as_ref().expect("piped");
        writeln!(to, "{line}").expect("it reads");
    }

    /// Tells the program to end and returns its last line.
    #[track_caller]
    pub fn last_words(&mut self) -> String {
        self.say("");
        self.line()
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits until every connection of the client has got an answer to something that it sent after this call.
#[track_caller]
pub fn hears_more(client: &mut Outside) {
    client.say("more");
    let line = client.line();
    assert!(line.starts_with("heard"), "{line}");
}

/// The outside addresses of a lab, IPv4 and IPv6.
pub fn addresses(lab: &Lab) -> [String; 2] {
    let outside = lab.layout().outside();
    [outside.0.to_string(), outside.1.to_string()]
}

/// Checks the TCP counters of the outside host: no connection was reset or timed out, and no packet was wrong.
#[track_caller]
pub fn nothing_was_broken(lab: &Lab) {
    no_connection_was_broken(lab);
    none_is_counted(lab, &["PAWSEstab"]);
}

/// The same, but a packet may have been overtaken by a later one, as when its path changes.
#[track_caller]
pub fn no_connection_was_broken(lab: &Lab) {
    none_is_counted(lab, &["EstabResets", "TCPAbortOnTimeout", "InErrs"]);
}

#[track_caller]
fn none_is_counted(lab: &Lab, counts: &[&str]) {
    let output = lab
        .node("client")
        .exec(&[PYTHON, program("stream.py").to_str().unwrap(), "counters"]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    eprintln!("{text}");
    for count in counts {
        let line = text
            .lines()
            .find(|line| line.starts_with(count))
            .expect("it is counted");
        assert_eq!(line, format!("{count} 0"));
    }
}
