//! A mapping and a descriptor keep their common open file description, so the mapping keeps its locks after a close(2).

use super::{Apart, does};
use crate::support::agent::Agent;
use crate::support::until;
use dunlin_lab::harness::request;

/// Teaches an agent to map `file` without a further descriptor, and to tell whether a path is locked.
pub const HELPERS: [&str; 4] = [
    "import fcntl; libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p",
    "maps = lambda rights=3, how=mmap.MAP_SHARED: ctypes.c_void_p(libc.mmap(None, 3, rights, how, file.fileno(), None))",
    "tries = lambda it: libc.flock(it.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB) != 0",
    "is_locked = lambda path: tries(open(path))",
];
pub const LOCKS: &str = "fcntl.flock(file, fcntl.LOCK_EX)";
const OPENS: &str = "file = open('memory/file', 'r+b'); path = file.name";

/// A mapping on overlayfs keeps no lock.
fn with_tmpfs(name: &str) -> Apart {
    let it = Apart::new(name);
    it.at_home("mkdir memory; mount -t tmpfs tmpfs memory; printf old >memory/file");
    it
}

/// Closes `file`, and then removes the mapping at `start`.
#[track_caller]
pub fn keeps_its_lock(holder: &mut Agent, case: &str) {
    does(holder, &["file.close()"]);
    // FUSE reports a close(2) late. A refused lock waits for the closes that it has heard of.
    assert_eq!(holder.ask("is_locked(path), is_locked(path)"), "(True, True)", "{case}");
    does(holder, &["libc.munmap(start, 3)"]);
    until("the lock has ended with the mapping", || {
        holder.ask("is_locked(path)") == "False"
    });
}

#[test]
fn a_mapping_keeps_a_lock_that_is_taken_after_a_move() {
    const OTHER: &str = "other = open(f'/proc/self/fd/{file.fileno()}'); path = f'/proc/self/fd/{other.fileno()}'";
    let it = with_tmpfs("root-later-lock");
    let mut holder = it.agent("holder");
    does(&mut holder, &HELPERS);
    let memfd = format!("file = open(os.memfd_create('m'), 'r+b', 0); file.write(b'old'); {OTHER}");
    for (opens, maps, route) in [
        (OPENS, "maps()", &["n2", "n3"][..]),
        (OPENS, "maps(5, mmap.MAP_PRIVATE)", &["n1"]),
        (OPENS, "maps(5, mmap.MAP_PRIVATE)", &["n2"]),
        (&memfd, "maps()", &["n3"]),
        (&memfd, "maps(3, mmap.MAP_PRIVATE)", &["n1"]),
    ] {
        does(&mut holder, &[opens, &format!("start = {maps}")]);
        route.iter().for_each(|node| _ = it.lab.move_process(holder.pid, node));
        assert_eq!(holder.ask("ctypes.string_at(start, 3)"), "b'old'");
        does(&mut holder, &[LOCKS]);
        keeps_its_lock(&mut holder, &format!("{opens}, {maps}, {route:?}"));
    }
}

#[test]
fn code_that_is_mapped_through_a_descriptor_gets_its_shim() {
    const NUMBERS: &str = "libc.syscall(5, file.fileno(), out) or out[0], call(5, file.fileno(), out) or out[0]";
    let it = with_tmpfs("root-mapped-code");
    it.at_home("cp $(ldd /bin/sh | grep -o '/.*/libc.so.6') memory/file");
    let mut holder = it.agent("holder");
    does(&mut holder, &HELPERS);
    does(
        &mut holder,
        &[
            OPENS,
            "base = min(int(it.split('-')[0], 16) for it in open('/proc/self/maps') if 'libc.so' in it)",
            "copy = libc.mmap(None, os.path.getsize(path), 5, mmap.MAP_PRIVATE, file.fileno(), None)",
            "at = copy + ctypes.cast(libc.syscall, ctypes.c_void_p).value - base; out = (ctypes.c_ulong * 32)()",
            "call = ctypes.CFUNCTYPE(ctypes.c_long, ctypes.c_long, ctypes.c_long, ctypes.c_void_p)(at)",
        ],
    );
    let before = holder.ask(NUMBERS);
    for node in ["n2", "n3"] {
        it.lab.move_process(holder.pid, node);
        assert_eq!(holder.ask(NUMBERS), before, "{node}");
    }
}

#[test]
fn a_mapping_keeps_the_lock_of_another_process_or_does_not_leave_it() {
    let it = with_tmpfs("root-foreign-lock");
    let mut parent = it.agent("parent");
    does(&mut parent, &HELPERS);
    does(&mut parent, &[OPENS, LOCKS, "start = maps(1, mmap.MAP_PRIVATE)"]);
    let mut child = parent.fork("child");
    does(&mut child, &["file.close()"]);
    does(&mut parent, &["libc.munmap(start, 3)"]);
    for node in ["n2", "n1"] {
        let refusal = format!("{:?}", it.lab.can_move(child.pid, Some("n3")));
        assert!(refusal.contains("stays behind"), "before {node}: {refusal}");
        it.lab.move_tree(parent.pid, node);
    }
    does(&mut parent, &["file.close()"]);
    keeps_its_lock(&mut child, "a tree");
}

#[test]
fn a_sealed_memfd_does_not_move_with_a_mapping_that_keeps_its_lock() {
    let it = Apart::new("root-sealed-lock");
    let mut holder = it.agent("holder");
    does(&mut holder, &HELPERS);
    does(
        &mut holder,
        &[
            "file = open(os.memfd_create('m', os.MFD_ALLOW_SEALING), 'r+b', 0); file.write(b'old'); start = maps()",
            // F_SEAL_FUTURE_WRITE.
            "fcntl.fcntl(file, fcntl.F_ADD_SEALS, 16)",
            LOCKS,
        ],
    );
    let refusal = format!("{:?}", it.lab.move_as(request(holder.pid, "n2")));
    assert!(refusal.contains("through the locked descriptor"), "{refusal}");
    does(&mut holder, &["fcntl.flock(file, fcntl.LOCK_UN)"]);
    it.lab.move_process(holder.pid, "n2");
}

#[test]
fn a_mapping_keeps_its_lock_when_a_sandbox_returns() {
    let it = with_tmpfs("root-sandbox-lock");
    let mut holder = it.agent("holder");
    does(&mut holder, &HELPERS);
    does(&mut holder, &["assert libc.unshare(0x20000) == 0"]);
    for route in [&["n2", "n1"][..], &["n2", "n1", "n3", "n1"]] {
        does(&mut holder, &[OPENS, LOCKS, "start = maps()"]);
        route.iter().for_each(|node| _ = it.lab.move_process(holder.pid, node));
        keeps_its_lock(&mut holder, &format!("{route:?}"));
    }
}
