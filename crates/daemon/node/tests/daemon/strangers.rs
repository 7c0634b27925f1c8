//! What users and other builds can do to a daemon: nothing.

use crate::Test;
use crate::fixture::{one, until};
use dunlin_nest::wire::{self, FromInit, Request};
use dunlin_proto::control::Reply;
use dunlin_proto::ids::Pid;
use dunlin_sys::fdpass;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::fs::Permissions;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub const TESTS: &[Test] = &[
    (
        "a_record_that_cannot_be_read_is_set_aside",
        a_record_that_cannot_be_read_is_set_aside,
    ),
    (
        "a_set_user_id_program_is_moved_by_root_alone",
        a_set_user_id_program_is_moved_by_root_alone,
    ),
    (
        "a_user_who_floods_the_daemon_is_refused_alone",
        a_user_who_floods_the_daemon_is_refused_alone,
    ),
];

/// Has init keep bytes as a daemon of another build would.
fn keep(socket: &Path, label: &str, blob: &[u8]) {
    let init =
        rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
    rustix::net::connect(&init, &SocketAddrUnix::new(socket).unwrap()).unwrap();
    let request = Request::Store {
        label: label.into(),
        blob: blob.into(),
    };
    let hello = Request::Hello { version: wire::VERSION };
    for (number, request) in (1u64..).zip([hello, request]) {
        let bytes = wire::encode(&(number, request)).unwrap();
        fdpass::send(&init, &bytes, &[], None, true).unwrap();
        // Events come in between.
        while !matches!(
            wire::decode(&fdpass::receive(&init, true).unwrap().bytes).unwrap(),
            FromInit::Answer(..)
        ) {}
    }
}

fn a_record_that_cannot_be_read_is_set_aside() {
    /// Of every kind that a daemon looks for when it starts.
    const KINDS: [&str; 12] = [
        "arrival/9999",
        "image/1-1/9999",
        "source/1-1",
        "destination/1-1",
        "unused/1-1/9999",
        "ledger/9999",
        "notice/1/1",
        "uffd/9999",
        "run/0000000000000001",
        "relay/1",
        "hold/1-1/1",
        "callers/1-1/1/0000",
    ];
    let mut node = one();
    let pid = node.run_detached(&["sleep", "1000"]);
    node.crash();
    let init = node.config.state_dir.join(wire::SOCKET_NAME);
    for kind in KINDS {
        // Without the mark, and with it but cut short.
        keep(&init, kind, &[0x81, 0x02]);
        keep(&init, &format!("{kind}1"), &[0xd1, 2, 1, 0, 0xff]);
    }
    node.start();
    assert!(node.row(pid).is_some());
    assert!(node.log().contains("arrival/9999"), "{}", node.log());
    // Nor does what was set aside.
    node.crash();
    node.start();
    assert_eq!(node.kill(pid, 15), Reply::Done);
}

/// Begins so many requests of this length, and says what it is told to one more; without any, to an honest one. Only a
/// daemon that serves nobody keeps it waiting until its timeout.
const FLOOD: &str = "\
import socket, struct, sys, time
def connect():
    k = socket.socket(socket.AF_UNIX); k.settimeout(100); k.connect(sys.argv[1]); return k
def answer(k):
    n = struct.unpack('<I', k.recv(4, socket.MSG_WAITALL))[0]
    return k.recv(n, socket.MSG_WAITALL)
count, length = int(sys.argv[2]), int(sys.argv[3])
begun, honest = struct.pack('<I', length) + bytes(100), struct.pack('<I', 12) + b'\\x81\\xa2Ps\\x81\\xa5local\\xc3'
held = []
for i in range(count + 1):
    k = connect(); held.append(k)
    try: k.sendall(begun if count else honest)
    except OSError: pass
print(answer(k), flush=True)
time.sleep(1000)
";

fn a_set_user_id_program_is_moved_by_root_alone() {
    let node = one();
    let program = node.config.state_dir.join("sleep");
    std::fs::copy("/bin/sleep", &program).unwrap();
    std::fs::set_permissions(&program, Permissions::from_mode(0o4755)).unwrap();
    let user = ["setpriv", "--reuid=1234", "--regid=1234", "--clear-groups"];
    let own = node.run_detached(&[&user[..], &["sleep", "1000"]].concat());
    let roots = node.run_detached(&[&user[..], &[program.to_str().unwrap(), "1000"]].concat());
    let runs = |pid: Pid| {
        node.row(pid)
            .is_some_and(|row| row.command.ends_with("1000") && !row.command.starts_with("setpriv"))
    };
    until("both programs", || runs(own) && runs(roots));
    assert_eq!(node.ask_as(1234, "can-move", own), None);
    assert_eq!(node.ask_as(1234, "can-move", roots).as_deref(), Some("Forbidden"));
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A user who holds so many unfinished requests, and what he is told then.
fn flood(socket: &Path, uid: u32, requests: usize, length: usize) -> (Killed, String) {
    let mut child = Command::new("/usr/bin/python3")
        .args(["-c", FLOOD, socket.to_str().unwrap()])
        .args([requests, length].map(|n| n.to_string()))
        .uid(uid)
        .gid(uid)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut told = String::new();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut told)
        .unwrap();
    (Killed(child), told)
}

fn a_user_who_floods_the_daemon_is_refused_alone() {
    let node = one();
    let (_long, told) = flood(&node.socket(), 1000, 20, 1 << 20);
    assert!(
        told.contains("too many long requests") && told.contains("try again"),
        "{told}"
    );
    let (_many, told) = flood(&node.socket(), 1001, 600, 1000);
    assert!(told.contains("gets no more"), "{told}");
    let (_honest, told) = flood(&node.socket(), 1002, 0, 0);
    assert!(told.contains("Processes"), "{told}");
    node.status();
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.daemon_pid())).unwrap();
    let kib = status
        .lines()
        .find_map(|l| l.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
    assert!(kib.is_some_and(|kib: u64| kib < 200 << 10), "{kib:?} KiB");
}
