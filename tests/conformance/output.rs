//! Reads the output of a detached program line by line from its log.

use crate::support::Workshop;
use dunlin_lab::Lab;
use dunlin_lab::harness::spec;
use dunlin_proto::control::{Reply, Request, RunSpec};
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

/// How long a program may print nothing, even on a busy machine.
const SILENCE: Duration = Duration::from_secs(40);

/// A program under test. It is killed with its descendants when this is dropped.
pub struct Checked<'a> {
    lab: &'a Lab,
    pub pid: Pid,
    lines: Receiver<String>,
    /// Its output, without the lines `ok`.
    said: Vec<String>,
}

impl<'a> Checked<'a> {
    /// Starts a command on n1, in a new directory where every user may write.
    pub fn start(lab: &'a Lab, workshop: &Workshop, cwd: std::path::PathBuf, argv: &[String]) -> Checked<'a> {
        let made = lab
            .node("n1")
            .run(&["mkdir", "-m", "777", cwd.to_str().expect("a plain path")]);
        assert_eq!(made.wait().stderr, "");
        let mut spec = RunSpec {
            cwd: cwd.into_os_string().into_encoded_bytes(),
            ..spec(argv)
        };
        let modules = format!("PYTHONPATH={}", workshop.path("programs").display());
        spec.env.retain(|it| !it.starts_with(b"PYTHONPATH="));
        spec.env
            .extend([modules.into_bytes(), b"PYTHONDONTWRITEBYTECODE=1".to_vec()]);
        let pid = lab.node("n1").run_detached_as(spec);
        let mut log = lab.node("n1").connect();
        log.send(&Request::Logs {
            pid,
            follow: true,
            tail: None,
        })
        .expect("the daemon takes the request");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut text = String::new();
            while let Ok(Reply::Output { bytes, .. }) = log.receive() {
                text.push_str(&String::from_utf8_lossy(&bytes));
                while let Some(end) = text.find('\n') {
                    let line: String = text.drain(..=end).collect();
                    if sender.send(line.trim_end().to_owned()).is_err() {
                        return;
                    }
                }
            }
        });
        Checked {
            lab,
            pid,
            lines,
            said: Vec::new(),
        }
    }

    /// Waits until the program has printed `ok` this many times.
    pub fn says_ok(&mut self, mut times: usize) -> Result<(), String> {
        while times > 0 {
            match self.lines.recv_timeout(SILENCE) {
                Ok(line) if line == "ok" => times -= 1,
                Ok(line) if line.starts_with("WRONG") => return Err(line),
                Ok(line) => self.said.push(line),
                Err(RecvTimeoutError::Timeout) => return Err(format!("silent for {SILENCE:?}{}", self.last_words())),
                Err(RecvTimeoutError::Disconnected) => return Err(format!("it has ended{}", self.last_words())),
            }
        }
        Ok(())
    }

    /// Reads the output so far, so that later lines are known to be new.
    pub fn catch_up(&mut self) -> Result<(), String> {
        while let Ok(line) = self.lines.try_recv() {
            match line.as_str() {
                "ok" => {}
                wrong if wrong.starts_with("WRONG") => return Err(line),
                _ => self.said.push(line),
            }
        }
        Ok(())
    }

    /// Why this machine does not support the state, if the program has printed that.
    pub fn absent(&self) -> Option<&str> {
        self.said.iter().find_map(|line| line.strip_prefix("absent: "))
    }

    fn last_words(&self) -> String {
        let last = &self.said[self.said.len().saturating_sub(12)..];
        last.iter().map(|line| format!("\n    {line}")).collect()
    }
}

impl Drop for Checked<'_> {
    fn drop(&mut self) {
        let rows = self.lab.ps();
        let mut family = BTreeSet::from([self.pid]);
        while let Some(child) = rows
            .iter()
            .find(|r| family.contains(&r.ppid) && !family.contains(&r.pid))
        {
            family.insert(child.pid);
        }
        for pid in family {
            // Some processes end by themselves when their parent has ended, so ignore errors.
            self.lab.node("n1").ask(&Request::Kill { pid, signal: 9 });
        }
    }
}
