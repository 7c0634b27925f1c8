//! Runs of real programs on this machine. A store in the test stands in for the nest.

use crate::*;
use dunlin_nest::store::Memory;
use dunlin_tasks::processes::NestProc;
use std::fs::File;
use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, Sender, channel};

struct ReplySender(Sender<Reply>);
impl Drain for ReplySender {
    fn put(&mut self, reply: Reply) -> io::Result<()> {
        self.0.send(reply).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// A node with a store that outlives its daemon.
struct Node {
    directory: PathBuf,
    store: Mutex<Arc<Memory>>,
}

impl Node {
    fn new(name: &str) -> Node {
        let directory = std::env::temp_dir().join(format!("dunlin-runs-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&directory);
        let store = Mutex::default();
        Node { directory, store }
    }

    fn daemon(&self) -> Arc<Runs> {
        let logs = Logs::open(&self.directory).unwrap();
        let proc = NestProc::open(File::open("/").unwrap()).unwrap();
        let open_master = || terminal::open_master(File::open("/").unwrap());
        let consoles = Consoles::new(Box::new(open_master), proc, self.store());
        Runs::new(Slot(1), NestMark(1), self.store(), consoles, logs)
    }

    fn store(&self) -> Arc<Memory> {
        self.store.lock().unwrap().clone()
    }

    /// Ends a daemon, and starts the next one. The old threads run on for a moment, so the records move to another
    /// store, which they cannot change.
    fn restart(&self, runs: &Runs, run: &Run) -> Arc<Runs> {
        runs.finish(Duration::from_secs(10));
        let old = std::mem::take(&mut *self.store.lock().unwrap());
        for label in old.labels().unwrap() {
            if let Some(kept) = old.get(&label).unwrap() {
                let fds: Vec<_> = kept.fds.iter().map(AsFd::as_fd).collect();
                self.store().put(&label, &fds, kept.bytes).unwrap();
                old.remove(&label).unwrap();
            }
        }
        runs.unrecord(run);
        run.pipes.close();
        let next = self.daemon();
        assert_eq!(next.restore().unwrap(), [run.pid().unwrap()]);
        next
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

const ROOT: Owner = Owner { uid: 0, gid: 0 };

/// Starts a program. Its PID is the one of the machine.
fn start(runs: &Runs, wiring: Wiring, argv: &[&str]) -> (Arc<Run>, Child, Receiver<Reply>) {
    let (to, replies) = channel();
    let mut child = None;
    let run = runs
        .start::<io::Error>(
            runs.new_id(),
            ROOT,
            wiring,
            Some(Box::new(ReplySender(to))),
            || {},
            |[a, b, c]| {
                let spawned = Command::new(argv[0])
                    .args(&argv[1..])
                    .stdin(a)
                    .stdout(b)
                    .stderr(c)
                    .spawn()?;
                let pid = Pid(spawned.id() as i32);
                child = Some(spawned);
                Ok(pid)
            },
        )
        .unwrap();
    (run, child.unwrap(), replies)
}

fn outputs(replies: &Receiver<Reply>) -> (Vec<u8>, Vec<u8>, ExitStatus) {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    loop {
        match replies.recv_timeout(Duration::from_secs(20)).unwrap() {
            Reply::Output { stream: 1, bytes } => out.extend(bytes),
            Reply::Output { bytes, .. } => err.extend(bytes),
            Reply::Started { .. } | Reply::InputTaken { .. } => {}
            Reply::Exited(status) => return (out, err, status),
            other => panic!("{other:?}"),
        }
    }
}

fn end(runs: &Arc<Runs>, child: &mut Child) {
    let status = dunlin_nest::status::decode(child.wait().unwrap().into_raw());
    runs.ended(Pid(child.id() as i32), status);
}

#[test]
fn a_run_passes_its_streams_and_its_status_through() {
    let runs = Node::new("pass").daemon();
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sh", "-c", "tr a-z A-Z; echo oops >&2; exit 5"]);
    run.pipes().input(b"hello");
    run.pipes().end_input();
    end(&runs, &mut child);
    let (out, err, status) = outputs(&replies);
    assert_eq!(
        (out.as_slice(), err.as_slice(), status),
        (&b"HELLO"[..], &b"oops\n"[..], ExitStatus::Code(5))
    );
    assert_eq!(replies.recv_timeout(Duration::from_secs(20)).unwrap(), Reply::Done);
    assert!(runs.kept.keys().unwrap().is_empty());
}

#[test]
fn a_detached_run_writes_its_log_and_survives_the_daemon() {
    let node = Node::new("detached");
    let runs = node.daemon();
    let script = "echo one; kill -STOP $$; echo two";
    let (run, mut child, _) = start(&runs, Wiring::Detached(None), &["sh", "-c", script]);
    let pid = run.pid().unwrap();
    let child_pid = rustix::process::Pid::from_raw(pid.0);
    rustix::process::waitpid(child_pid, rustix::process::WaitOptions::UNTRACED).unwrap();
    let runs = node.restart(&runs, &run);
    rustix::process::kill_process(child_pid.unwrap(), rustix::process::Signal::CONT).unwrap();
    end(&runs, &mut child);
    let mut reader = logs::tests::only_piece(&runs.logs, pid);
    while reader.wait(Duration::from_secs(10)).unwrap() {}
    assert_eq!(reader.read().unwrap(), b"one\ntwo\n");
    assert!(node.store().labels().unwrap().is_empty());
}

/// Its first process ends at once; another one writes when its standard input has ended.
const LEAVES_ONE: &str = "exec 3<&0; (cat <&3; echo late; echo oops >&2) & echo early; exit 4";

#[test]
fn what_a_run_leaves_in_the_background_writes_on() {
    let runs = Node::new("background").daemon();
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sh", "-c", LEAVES_ONE]);
    // Two processes write to one pipe. The second one writes only after the first.
    let mut out = Vec::new();
    while out != b"early\n" {
        if let Reply::Output { bytes, .. } = replies.recv_timeout(Duration::from_secs(20)).unwrap() {
            out.extend(bytes);
        }
    }
    run.pipes().input(b"read ");
    end(&runs, &mut child);
    let mut err = Vec::new();
    loop {
        match replies.recv_timeout(Duration::from_secs(20)).unwrap() {
            Reply::Output { stream: 1, bytes } => out.extend(bytes),
            Reply::Output { bytes, .. } => err.extend(bytes),
            Reply::Exited(status) => assert_eq!(status, ExitStatus::Code(4)),
            Reply::Done => break,
            Reply::InputTaken { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(
        (out.as_slice(), err.as_slice()),
        (&b"early\nread late\n"[..], &b"oops\n"[..])
    );
    assert!(lock(&runs.runs).is_empty());
}

#[test]
fn a_caller_that_leaves_after_the_first_process_costs_the_others_nothing() {
    let node = Node::new("left");
    let runs = node.daemon();
    // The other process waits for the end of the input, which comes when the first process ends.
    let script = "exec 3<&0; (cat <&3; echo late) & exit 4";
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sh", "-c", script]);
    // Wait for the news of the start: otherwise the caller would leave before the end.
    assert!(matches!(
        replies.recv_timeout(Duration::from_secs(20)),
        Ok(Reply::Started { .. })
    ));
    let pid = Pid(child.id() as i32);
    let status = dunlin_nest::status::decode(child.wait().unwrap().into_raw());
    drop(replies);
    runs.ended(pid, status);
    assert!(run.pipes.outbox().wait_closed(Duration::from_secs(60)));
    assert!(lock(&runs.runs).is_empty());
    let mut reader = logs::tests::only_piece(&runs.logs, pid);
    while reader.wait(Duration::from_secs(10)).unwrap() {}
    assert_eq!(reader.read().unwrap(), b"late\n");
}

#[test]
fn a_caller_that_leaves_is_noticed_by_the_program() {
    let runs = Node::new("abandon").daemon();
    let (run, mut child, _told) = start(&runs, Wiring::Pipes, &["yes"]);
    runs.abandon(&run);
    assert_eq!(child.wait().unwrap().signal(), Some(13));
}

#[test]
fn a_program_that_does_not_read_is_given_no_more_than_fits_and_its_caller_knows() {
    let runs = Node::new("window").daemon();
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sleep", "1000"]);
    run.pipes().input(&vec![7; 256 << 10]);
    let mut taken = 0;
    while taken < 64 << 10 {
        if let Reply::InputTaken { bytes } = replies.recv_timeout(Duration::from_secs(20)).unwrap() {
            taken += bytes;
        }
    }
    child.kill().unwrap();
    end(&runs, &mut child);
    assert_eq!(taken, 64 << 10, "the capacity of a pipe");
    assert!(matches!(replies.recv(), Ok(Reply::Exited(_))));
}

#[test]
fn unread_input_can_be_reached_after_its_end_and_under_later_daemons() {
    let node = Node::new("ended");
    let mut runs = node.daemon();
    let (mut run, mut child, replies) = start(&runs, Wiring::Pipes, &["sleep", "1000"]);
    run.pipes().input(b"unread");
    while !matches!(replies.recv().unwrap(), Reply::InputTaken { .. }) {}
    for expected in [&b"un"[..], b"re"] {
        runs = node.restart(&runs, &run);
        run = runs.of(run.pid().unwrap()).unwrap();
        let mut read = [0; 2];
        let stdin = run.pipes.open(StreamKind::Stdin).unwrap().unwrap();
        File::from(stdin).read_exact(&mut read).unwrap();
        assert_eq!(read, expected);
    }
    let stdin = run.pipes.open(StreamKind::Stdin).unwrap().unwrap();
    assert_eq!(io::read_to_string(File::from(stdin)).unwrap(), "ad");
    runs.abandon(&run);
    assert!(run.pipes.open(StreamKind::Stdout).unwrap().is_none());
    child.kill().unwrap();
    end(&runs, &mut child);
    assert!(lock(&runs.runs).is_empty());
}

#[test]
fn a_terminal_has_its_size_and_interrupts() {
    let runs = Node::new("tty").daemon();
    let size = WindowSize { rows: 12, cols: 34 };
    // setsid(1) makes the terminal the controlling one, as the nest's init does for a run.
    let script = "stty size; trap 'echo got it; exit 3' INT; echo ready; while :; do sleep 0.05; done";
    let (run, mut child, replies) = start(
        &runs,
        Wiring::Terminal(size),
        &["setsid", "-c", "-w", "sh", "-c", script],
    );
    let mut seen = Vec::new();
    while !seen.ends_with(b"ready\r\n") {
        if let Reply::Output { bytes, .. } = replies.recv_timeout(Duration::from_secs(20)).unwrap() {
            seen.extend(bytes);
        }
    }
    assert!(seen.starts_with(b"12 34\r\n"), "{seen:?}");
    run.pipes().input(b"\x03");
    end(&runs, &mut child);
    let (out, _, status) = outputs(&replies);
    assert_eq!(status, ExitStatus::Code(3));
    assert!(String::from_utf8_lossy(&out).contains("got it"));
}

#[test]
fn output_on_its_way_to_the_log_outlives_the_daemon() {
    let node = Node::new("stage");
    let runs = node.daemon();
    let (run, mut child, _) = start(&runs, Wiring::Detached(None), &["sleep", "1000"]);
    rustix::io::write(run.pipes.outbox().stage().unwrap(), b"staged").unwrap();
    let next = node.restart(&runs, &run);
    child.kill().unwrap();
    end(&next, &mut child);
    let mut reader = logs::tests::only_piece(&next.logs, run.pid().unwrap());
    assert_eq!(reader.read().unwrap(), b"staged");
}

#[test]
fn the_pipe_of_another_user_with_the_same_number_is_no_stream() {
    let runs = Node::new("number").daemon();
    let (run, mut child, _told) = start(&runs, Wiring::Pipes, &["sleep", "1000"]);
    let pipe = Inode::of(run.pipes.open(StreamKind::Stdin).unwrap().unwrap()).unwrap();
    let found = [pipe.owner, pipe.owner + 1].map(|owner| runs.stream_of_pipe(Inode { owner, ..pipe }).is_some());
    child.kill().unwrap();
    end(&runs, &mut child);
    assert_eq!(found, [true, false]);
}
