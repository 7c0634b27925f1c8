//! An inotify watch in a volume reports the changes of all nodes, each once.

use super::{DATA, agent, move_with_volume, shell, sleeper};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

/// `events()` gives the events up to the removal of `end`, but for opens, reads and repeated writes.
const WATCHES: [&str; 5] = [
    "import struct, itertools; libc = ctypes.CDLL(None); queue = open(libc.inotify_init(), 'rb')",
    "watch = lambda path: libc.inotify_add_watch(queue.fileno(), path.encode(), 0xfce)",
    "def event(): number, mask, _, size = struct.unpack('iIII', queue.read(16)); return number, mask, queue.read(size).strip(b'\\0')",
    "upto = lambda: itertools.takewhile(lambda it: it[1:] != (0x200, b'end'), iter(event, None))",
    "events = lambda: [it for it, _ in itertools.groupby(upto())]",
];
const CHANGES: &str =
    "mkdir new; echo a >>below/file; chmod 600 below/file; echo b >below/next; mv below/next below/other
    ln -s other below/link; rm below/link; mv below/other new/; rm new/other; rmdir new; : >end; rm end";

fn watch(it: &mut Agent) {
    does(it, &WATCHES);
    let added = it.ask(&format!(
        "[watch('{DATA}' + it) for it in ('', '/below', '/below/file')]"
    ));
    assert_eq!(added, "[1, 2, 3]");
}

#[test]
fn a_watch_on_any_node_reports_what_it_would_on_one_machine() {
    let (lab, workshop) = (
        Lab::up("volume-watch", &Options::default()),
        Workshop::new("volume-watch"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let change = |node: &str| shell(&lab, node, &format!("cd {DATA}; {CHANGES}"));
    let (mut first, owner) = (agent(&lab, "n1", &workshop, &[DATA]), sleeper(&lab, "n1"));
    shell(&lab, "n1", &format!("cd {DATA}; mkdir below; : >below/file"));
    watch(&mut first);
    change("n1");
    let expected = first.ask("events()");
    assert!(
        expected.contains("(2, 128, b'other')") && expected.contains("(3, 2, b'')"),
        "{expected}"
    );
    first.send("os._exit(0)");

    let (mut away, _run) = Agent::start_on(&lab, "n3", &workshop, "away");
    watch(&mut away);
    for place in ["n1", "n2", "n3"] {
        if place != "n1" {
            move_with_volume(&lab, owner, place);
        }
        for node in ["n1", "n2", "n3"] {
            change(node);
            assert_eq!(
                away.ask("events()"),
                expected,
                "changes of {node}, with the volume on {place}"
            );
        }
    }
}

#[test]
fn a_new_watch_of_a_plain_directory_misses_nothing_or_fails() {
    let (lab, workshop) = (
        Lab::up("volume-early", &Options::default()),
        Workshop::new("volume-early"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut owner = agent(&lab, "n1", &workshop, &[DATA]);
    let is_plain = || !shell(&lab, "n1", &format!("stat -fc %T {DATA}")).starts_with("fuse");
    // The instance of the second one is relayed.
    let watchers = ["native", "moved"].map(|name| Agent::start_on(&lab, "n3", &workshop, name));
    let [(mut native, _first), (mut moved, _second)] = watchers;
    lab.move_process(moved.pid, "n2");
    let add = format!("watch('{DATA}'), ctypes.get_errno()");

    let binds = format!("import socket; s = socket.socket(1, 2); s.bind('{DATA}/socket')");
    does(&mut owner, &[&binds]);
    for it in [&mut native, &mut moved] {
        does(it, &WATCHES);
        does(it, &["libc = ctypes.CDLL(None, use_errno=True)"]);
        assert_eq!(it.ask(&add), "(-1, 28)");
    }
    does(&mut owner, &["s.close()"]);

    for it in [&mut native, &mut moved] {
        until("a plain directory", is_plain);
        until("a watch", || !it.ask(&add).starts_with("(-1"));
        does(
            &mut owner,
            &[&format!("os.mkdir('{DATA}/new'); os.rmdir('{DATA}/new')")],
        );
        shell(&lab, "n1", &format!("cd {DATA}; : >end; rm end"));
        assert_eq!(it.ask("[name for _, _, name in events()][:2]"), "[b'new', b'new']");
        does(it, &["queue.close()"]);
    }
}
