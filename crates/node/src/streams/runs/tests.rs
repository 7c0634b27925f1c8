//! Runs of real programs on this machine, with two nodes over loopback. A shelf in the test stands in for the nest.

use crate::peers::PeerError;
use crate::streams::port::Identity;
use crate::streams::runs::*;
use dunlin_nest::store::Memory;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

struct ReplySender(Sender<Reply>);
impl Drain for ReplySender {
    fn put(&mut self, reply: Reply) -> io::Result<()> {
        self.0.send(reply).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// A node with a shelf that outlives its daemon.
struct Node {
    directory: PathBuf,
    store: Mutex<Arc<Memory>>,
    slot: Slot,
    origin: Mutex<Weak<Runs>>,
}

impl Node {
    fn new(name: &str, slot: u16) -> Arc<Node> {
        let directory = std::env::temp_dir().join(format!("dunlin-runs-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&directory);
        Arc::new(Node {
            directory,
            store: Mutex::default(),
            slot: Slot(slot),
            origin: Mutex::default(),
        })
    }

    fn daemon(self: &Arc<Self>) -> Arc<Runs> {
        let logs = Logs::open(&self.directory).unwrap();
        let proc = NestProc::open(File::open("/").unwrap()).unwrap();
        let node = self.clone();
        let terminal = || terminal::open_master(File::open("/").unwrap());
        Runs::new(
            self.slot,
            super::NestMark(1),
            self.store(),
            Box::new(terminal),
            logs,
            proc,
            move |open| node.dial(open),
        )
    }

    fn store(&self) -> Arc<Memory> {
        self.store.lock().unwrap().clone()
    }

    /// Acts as if the daemon was killed. `close` closes its descriptors. Its threads run on for a moment, so the records
    /// move to another shelf, which they cannot change.
    fn kill(&self, close: impl FnOnce()) {
        let old = std::mem::take(&mut *self.store.lock().unwrap());
        for label in old.labels().unwrap() {
            if let Some(kept) = old.get(&label).unwrap() {
                let fds: Vec<_> = kept.fds.iter().map(AsFd::as_fd).collect();
                self.store().put(&label, &fds, kept.bytes).unwrap();
                old.remove(&label).unwrap();
            }
        }
        close();
    }

    fn dial(&self, open: StreamOpen) -> Result<Channel, PeerError> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (served, _) = listener.accept().unwrap();
        let (origin, slot) = (
            self.origin
                .lock()
                .unwrap()
                .upgrade()
                .ok_or(PeerError::Unknown(Slot(1)))?,
            self.slot,
        );
        thread::spawn(move || origin.serve(slot, open, Channel::unencrypted(served)));
        Ok(Channel::unencrypted(stream))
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

fn end(runs: &Runs, child: &mut Child) {
    let status = dunlin_nest::status::decode(child.wait().unwrap().into_raw());
    runs.ended(Pid(child.id() as i32), status);
}

#[test]
fn a_run_passes_its_streams_and_its_status_through() {
    let runs = Node::new("pass", 1).daemon();
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sh", "-c", "tr a-z A-Z; echo oops >&2; exit 5"]);
    run.streams().input(b"hello");
    run.streams().end_input();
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
    let node = Node::new("detached", 1);
    let runs = node.daemon();
    let script = "echo one; kill -STOP $$; echo two";
    let (run, mut child, _) = start(&runs, Wiring::Detached, &["sh", "-c", script]);
    let pid = run.pid().unwrap();
    let child_pid = rustix::process::Pid::from_raw(pid.0);
    rustix::process::waitpid(child_pid, rustix::process::WaitOptions::UNTRACED).unwrap();
    // As if the daemon was killed: its ends are closed, and nobody is told.
    run.streams().drain();
    run.streams().outbox().finish(None);
    assert!(run.streams().outbox().wait_closed(Duration::from_secs(10)));
    run.streams().close();
    drop((run, runs));

    let runs = node.daemon();
    assert_eq!(runs.restore().unwrap(), [pid]);
    rustix::process::kill_process(child_pid.unwrap(), rustix::process::Signal::CONT).unwrap();
    end(&runs, &mut child);
    let mut reader = runs.logs.read(pid).unwrap().unwrap();
    while reader.wait(Duration::from_secs(10)).unwrap() {}
    assert_eq!(reader.read().unwrap(), b"one\ntwo\n");
    assert!(node.store().labels().unwrap().is_empty());
}

/// Its first process ends at once; another one writes when its standard input has ended.
const LEAVES_ONE: &str = "exec 3<&0; (cat <&3; echo late; echo oops >&2) & echo early; exit 4";

#[test]
fn what_a_run_leaves_in_the_background_writes_on() {
    let runs = Node::new("background", 1).daemon();
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sh", "-c", LEAVES_ONE]);
    // Two processes write to one pipe. The second one writes only after the first.
    let mut out = Vec::new();
    while out != b"early\n" {
        if let Reply::Output { bytes, .. } = replies.recv_timeout(Duration::from_secs(20)).unwrap() {
            out.extend(bytes);
        }
    }
    run.streams().input(b"read ");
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
    assert!(lock(&runs.state).runs.is_empty());
}

#[test]
fn a_caller_that_leaves_after_the_first_process_costs_the_others_nothing() {
    let runs = Node::new("left", 1).daemon();
    // The other process waits for the end of the input, which comes when the first process ends.
    let script = "exec 3<&0; (cat <&3; echo late) & exit 4";
    let (_run, mut child, replies) = start(&runs, Wiring::Pipes, &["sh", "-c", script]);
    // Wait for the news of the start: otherwise the caller would leave before the end.
    assert!(matches!(
        replies.recv_timeout(Duration::from_secs(20)),
        Ok(Reply::Started { .. })
    ));
    let pid = Pid(child.id() as i32);
    let status = dunlin_nest::status::decode(child.wait().unwrap().into_raw());
    drop(replies);
    runs.ended(pid, status);
    while !lock(&runs.state).runs.is_empty() {
        thread::yield_now();
    }
    let mut reader = runs.logs.read(pid).unwrap().unwrap();
    while reader.wait(Duration::from_secs(10)).unwrap() {}
    assert_eq!(reader.read().unwrap(), b"late\n");
}

#[test]
fn a_caller_that_leaves_is_noticed_by_the_program() {
    let runs = Node::new("abandon", 1).daemon();
    let (run, mut child, _told) = start(&runs, Wiring::Pipes, &["yes"]);
    runs.abandon(&run);
    assert_eq!(child.wait().unwrap().signal(), Some(13));
}

#[test]
fn a_process_finds_the_ends_of_streams_that_are_over_where_its_run_began() {
    let node = Node::new("ended", 1);
    let runs = node.daemon();
    let (run, mut child, _told) = start(&runs, Wiring::Pipes, &["sleep", "1000"]);
    let pid = run.pid().unwrap();
    let [input, output] = [StreamKind::Stdin, StreamKind::Stdout].map(|stream| StreamRef { run: run.id, stream });
    let cut = |runs: Arc<Runs>, run: Arc<Run>| {
        node.kill(|| run.streams().cut());
        drop((run, runs));
        let runs = node.daemon();
        assert_eq!(runs.restore().unwrap(), [pid]);
        (runs.of(pid).unwrap(), runs)
    };
    let at_its_end = |runs: &Runs| {
        let mut stdin = File::from(runs.open_remote(input).unwrap());
        assert_eq!(stdin.read(&mut [0; 4]).unwrap(), 0);
        runs.settle(input).unwrap();
    };
    let (run, runs) = cut(runs, run);
    at_its_end(&runs);
    // The third daemon does not know of any input.
    let (run, runs) = cut(runs, run);
    at_its_end(&runs);
    // Its output goes to a log now, until the run is abandoned.
    File::from(runs.open_remote(output).unwrap())
        .write_all(b"word")
        .unwrap();
    runs.abandon(&run);
    at_its_end(&runs);
    let written = File::from(runs.open_remote(output).unwrap()).write_all(b"word");
    assert_eq!(written.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    child.kill().unwrap();
    end(&runs, &mut child);
}

#[test]
fn a_terminal_has_its_size_and_interrupts() {
    let runs = Node::new("tty", 1).daemon();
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
    run.streams().input(b"\x03");
    end(&runs, &mut child);
    let (out, _, status) = outputs(&replies);
    assert_eq!(status, ExitStatus::Code(3));
    assert!(String::from_utf8_lossy(&out).contains("got it"));
}

/// The test uses the descriptors of one program as a move would: opened on another node, and then back.
#[test]
fn the_streams_of_a_run_follow_it_to_another_node_and_back() {
    let (one, two) = (Node::new("follow1", 1), Node::new("follow2", 2));
    let (runs, remote) = (one.daemon(), two.daemon());
    *two.origin.lock().unwrap() = Arc::downgrade(&runs);
    let (to, replies) = channel();
    let mut near = None;
    let run = runs
        .start::<io::Error>(
            ROOT,
            Wiring::Pipes,
            Some(Box::new(ReplySender(to))),
            || {},
            |fds| {
                near = Some(fds);
                Ok(Pid(129))
            },
        )
        .unwrap();
    let [stdin, stdout, _] = near.unwrap();
    let refs = [&stdin, &stdout].map(|fd| runs.identify(fd.as_fd()).unwrap().unwrap());
    assert_eq!(refs.map(|r| r.stream), [StreamKind::Stdin, StreamKind::Stdout]);
    let (mut stdin, mut stdout) = (File::from(stdin), File::from(stdout));
    let mut word = [0u8; 4];
    let mut echo = |from: &mut File, to: &mut File| {
        from.read_exact(&mut word).unwrap();
        to.write_all(&word).unwrap();
    };
    run.streams().input(b"aaaabbbbcccc");
    echo(&mut stdin, &mut stdout);

    let [mut stdin2, mut stdout2] = refs.map(|r| File::from(remote.open_remote(r).unwrap()));
    assert_eq!(remote.identify(stdout2.as_fd()).unwrap(), Some(refs[1]));
    assert_eq!(runs.settle(refs[1]).unwrap(), None);
    runs.departed(run.id, Slot(2)).unwrap();
    echo(&mut stdin2, &mut stdout2);
    // Another process of the tree gets the same pipe.
    let second = File::from(remote.open_remote(refs[1]).unwrap());
    assert_eq!(Identity::of(&second).unwrap(), Identity::of(&stdout2).unwrap());
    assert_eq!(lock(&remote.state).relays.len(), 2);
    drop(second);

    let [mut stdin3, mut stdout3] = refs.map(|r| File::from(runs.open_remote(r).unwrap()));
    remote.settle(refs[1]).unwrap();
    remote.departed(run.id, Slot(1)).unwrap();
    drop((stdin2, stdout2));
    echo(&mut stdin3, &mut stdout3);
    runs.ended(Pid(129), ExitStatus::Code(0));
    assert_eq!(outputs(&replies).0, b"aaaabbbbcccc");
    // The descriptors from before the move are closed, too.
    drop((stdin, stdout, stdin3, stdout3));
    while !lock(&remote.state).relays.is_empty() || !two.store().labels().unwrap().is_empty() {
        thread::yield_now();
    }
}

#[test]
fn a_relay_survives_its_daemon() {
    let (one, two) = (Node::new("relay1", 1), Node::new("relay2", 2));
    let (runs, remote) = (one.daemon(), two.daemon());
    *two.origin.lock().unwrap() = Arc::downgrade(&runs);
    let (run, mut child, replies) = start(&runs, Wiring::Pipes, &["sleep", "1000"]);
    let out = StreamRef {
        run: run.id,
        stream: StreamKind::Stdout,
    };
    let mut stdout = File::from(remote.open_remote(out).unwrap());
    stdout.write_all(b"before ").unwrap();
    remote.settle(out).unwrap();
    two.kill(|| remote.relay(|_| true).unwrap().cut());
    drop(remote);
    stdout.write_all(b"between ").unwrap();
    let remote = two.daemon();
    remote.restore().unwrap();
    stdout.write_all(b"after").unwrap();
    remote.settle(out).unwrap();
    child.kill().unwrap();
    end(&runs, &mut child);
    assert_eq!(outputs(&replies).0, b"before between after");
}

#[test]
fn a_relay_goes_on_with_the_next_daemon_of_its_origin() {
    let (one, two) = (Node::new("origin1", 1), Node::new("origin2", 2));
    let (runs, remote) = (one.daemon(), two.daemon());
    *two.origin.lock().unwrap() = Arc::downgrade(&runs);
    let (run, mut child, _told) = start(&runs, Wiring::Pipes, &["sleep", "1000"]);
    let pid = run.pid().unwrap();
    let [input, output] = [StreamKind::Stdin, StreamKind::Stdout].map(|stream| StreamRef { run: run.id, stream });
    let mut stdin = File::from(remote.open_remote(input).unwrap());
    let mut stdout = File::from(remote.open_remote(output).unwrap());
    runs.departed(run.id, Slot(2)).unwrap();
    run.streams().input(b"read");
    let mut word = [0u8; 4];
    stdin.read_exact(&mut word).unwrap();
    stdout.write_all(b"before ").unwrap();
    remote.settle(output).unwrap();

    one.kill(|| run.streams().cut());
    drop(run);
    *two.origin.lock().unwrap() = Weak::new();
    drop(runs);

    let runs = one.daemon();
    assert_eq!(runs.restore().unwrap(), [pid]);
    *two.origin.lock().unwrap() = Arc::downgrade(&runs);
    // This is more than a window. It fits only if the new daemon knows what was acknowledged before.
    let written = vec![b'x'; 600_000];
    stdout.write_all(&written).unwrap();
    remote.settle(output).unwrap();
    // The caller is gone, so the input has ended here, too.
    assert_eq!(stdin.read(&mut word).unwrap(), 0);
    child.kill().unwrap();
    end(&runs, &mut child);
    drop((stdin, stdout));
    let mut reader = runs.logs.read(pid).unwrap().unwrap();
    while reader.wait(Duration::from_secs(10)).unwrap() {}
    let mut seen = Vec::new();
    loop {
        let bytes = reader.read().unwrap();
        if bytes.is_empty() {
            break;
        }
        seen.extend(bytes);
    }
    // Output that the old daemon had passed on, without telling the relay so, is sent again.
    let seen = seen.strip_prefix(b"before ").unwrap_or(&seen);
    assert!(seen == written, "{} bytes", seen.len());
}
