//! An inotify watch in a volume reports the changes of all nodes, each once.

use super::refusals::is_refused;
use super::{DATA, agent, move_with_volume, shell, sleeper};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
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

/// A move waits until the events are read. This thread adds them to `seen`, up to the removal of `end`.
const READS: &str =
    "import threading; seen = []; reader = threading.Thread(target=lambda: seen.extend(upto())); reader.start()";

/// Makes the directories 0, 1, 2 and so on in the volume, until `stop` is set. It holds nothing there.
const WRITER: [&str; 3] = [
    "import itertools, random, threading; stop, made = threading.Event(), []",
    "write = lambda: [made.append(os.mkdir(f'{below}/{it}')) for it in itertools.takewhile(lambda _: not stop.wait(random.expovariate(40)), itertools.count())]",
    "writer = threading.Thread(target=write); writer.start()",
];

/// Moves a watcher along these nodes, while a process on the node `writes_on` changes the volume of n1.
fn moves_beside_a_writer(name: &str, writes_on: &str, watches_on: &str, way: &[&str]) {
    let (lab, workshop) = (Lab::up(name, &Options::default()), Workshop::new(name));
    let _disks = Disks::new(&lab, [32; 3]);
    sleeper(&lab, "n1");
    let (mut watcher, _first) = Agent::start_on(&lab, "n1", &workshop, "watcher");
    let (mut writer, _second) = Agent::start_on(&lab, writes_on, &workshop, "writer");
    if watches_on != "n1" {
        lab.move_process(watcher.pid, watches_on);
    }
    does(&mut watcher, &WATCHES);
    assert_eq!(watcher.ask(&format!("watch('{DATA}')")), "1");
    let is_relayed = watches_on != "n1";
    if is_relayed {
        assert_eq!(watcher.ask("watch('/disk')"), "2");
    }
    does(&mut watcher, &[READS]);
    does(&mut writer, &[&format!("below = '{DATA}'")]);
    does(&mut writer, &WRITER);
    for node in way {
        // On a busy machine, each freeze of a while can meet a change. Only that may refuse the move.
        until("a move between two changes", || {
            let moved = lab.dunlin(&["move", &watcher.pid.to_string(), node]);
            if !moved.status.success() {
                is_refused(&moved, "cannot be made again");
            }
            moved.status.success()
        });
    }
    does(&mut writer, &["stop.set(); writer.join()"]);
    let made = writer.ask("list(range(len(made)))");
    shell(&lab, "n1", &format!("mkdir /disk/new; cd {DATA}; : >end; rm end"));
    does(&mut watcher, &["reader.join()"]);
    let of_root = watcher.ask("[name for number, _, name in seen if number == 2]");
    assert_eq!(of_root, if is_relayed { "[b'new']" } else { "[]" });
    assert_eq!(
        watcher.ask("[int(name) for _, _, name in seen if name.isdigit()]"),
        made
    );
}

const ROUND: [&str; 9] = ["n2", "n3", "n1", "n3", "n2", "n1", "n2", "n3", "n2"];

#[test]
fn a_watcher_that_leaves_the_writers_of_a_plain_directory_gets_each_change_once() {
    moves_beside_a_writer("volume-leaves", "n1", "n1", &ROUND);
}

#[test]
fn a_watcher_that_passes_a_remote_writer_gets_each_change_once() {
    moves_beside_a_writer("volume-passes", "n3", "n1", &ROUND);
}

#[test]
fn a_moving_watcher_with_a_relayed_instance_gets_each_change_once() {
    moves_beside_a_writer(
        "volume-relayed",
        "n1",
        "n3",
        &["n2", "n3", "n2", "n3", "n2", "n3", "n1"],
    );
}

#[test]
fn a_drain_takes_a_watcher_along_with_a_writer_that_never_pauses() {
    let (lab, workshop) = (
        Lab::up("volume-tied", &Options::default()),
        Workshop::new("volume-tied"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut watcher = agent(&lab, "n1", &workshop, &[DATA]);
    does(&mut watcher, &WATCHES);
    assert_eq!(watcher.ask(&format!("watch('{DATA}')")), "1");
    does(&mut watcher, &[READS]);
    let writes = "import itertools, os, time
for it in itertools.count():
    if os.path.exists('stop'): break
    os.mkdir(str(it)); os.rmdir(str(it)); time.sleep(.001)
os.rename('stop', 'end'); os.remove('end')";
    let script = format!("cd {DATA}; exec python3 -c \"{writes}\"");
    let writer = start(&lab, "n1", &["--volume", DATA, "--cwd", "/"], &script);
    until("changes", || watcher.ask("len(seen) > 9") == "True");
    must(&lab, &["drain", "n1"]);
    let [first, second] = [watcher.pid, writer].map(|it| lab.process(it).unwrap().node);
    assert_eq!(first, second);
    shell(&lab, "n3", &format!(": >{DATA}/stop"));
    does(&mut watcher, &["reader.join()"]);
    let names = "names = [int(name) for _, _, name in seen if name.isdigit()]";
    does(&mut watcher, &[names]);
    assert_eq!(watcher.ask("names == sorted([*range(names[-1] + 1)] * 2)"), "True");
}

#[test]
fn a_move_of_a_mapped_file_is_no_change_for_a_watch_of_all_events() {
    let (lab, workshop) = (Lab::up("volume-own", &Options::default()), Workshop::new("volume-own"));
    let _disks = Disks::new(&lab, [32; 3]);
    let mut it = agent(&lab, "n1", &workshop, &[DATA]);
    shell(&lab, "n1", &format!("head -c 4096 /dev/zero >{DATA}/file"));
    let maps = format!("import mmap; file = open('{DATA}/file', 'r+b'); mapped = mmap.mmap(file.fileno(), 0)");
    does(&mut it, &[&maps]);
    does(&mut it, &WATCHES);
    assert_eq!(
        it.ask(&format!("libc.inotify_add_watch(queue.fileno(), b'{DATA}', 0xfff)")),
        "1"
    );
    does(&mut it, &[READS]);
    for node in ["n2", "n3", "n1"] {
        does(&mut it, &["mapped[0] += 1"]);
        move_with_volume(&lab, it.pid, node);
    }
    assert_eq!(it.ask("mapped[0]"), "3");
}

#[test]
fn a_program_that_watches_its_large_volume_moves_with_it() {
    let (lab, workshop) = (
        Lab::up("volume-large", &Options::default()),
        Workshop::new("volume-large"),
    );
    let _disks = Disks::new(&lab, [256; 3]);
    let mut it = agent(&lab, "n1", &workshop, &[DATA]);
    let fill = "mkdir below; : >below/file; head -c 80M /dev/urandom >large";
    shell(&lab, "n1", &format!("cd {DATA}; {fill}"));
    watch(&mut it);
    for node in ["n2", "n3"] {
        does(&mut it, &[READS]);
        move_with_volume(&lab, it.pid, node);
        shell(&lab, "n1", &format!("cd {DATA}; chmod 600 below/file; : >end; rm end"));
        does(&mut it, &["reader.join()"]);
        assert_eq!(
            it.ask("[it for it in seen if it[0] > 1]"),
            "[(2, 4, b'file'), (3, 4, b'')]"
        );
    }
}

#[test]
fn a_watcher_does_not_leave_a_writer_that_cannot_change_to_the_view() {
    let (lab, workshop) = (
        Lab::up("volume-unseen", &Options::default()),
        Workshop::new("volume-unseen"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut owner = agent(&lab, "n1", &workshop, &[DATA]);
    let binds = format!("import socket; s = socket.socket(1, 2); s.bind('{DATA}/socket')");
    does(&mut owner, &[&binds]);
    let (mut watcher, _run) = Agent::start_on(&lab, "n1", &workshop, "watcher");
    does(&mut watcher, &WATCHES);
    assert_eq!(watcher.ask(&format!("watch('{DATA}')")), "1");
    does(&mut watcher, &[READS]);
    let refusal = lab.dunlin(&["move", &watcher.pid.to_string(), "n2"]);
    let expected = format!("would miss the changes of process {}", owner.pid);
    is_refused(&refusal, &expected);
    does(&mut owner, &["s.close()"]);
    lab.move_process(watcher.pid, "n2");
}
