//! An inotify watch in a volume moves with it, and reports each change once.

use super::{DATA, agent, move_with_volume, shell};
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
fn watch(it: &mut Agent) {
    does(it, &WATCHES);
    let added = it.ask(&format!(
        "[watch('{DATA}' + it) for it in ('', '/below', '/below/file')]"
    ));
    assert_eq!(added, "[1, 2, 3]");
}

/// A move waits until the events are read. This thread adds them to `seen`, up to the removal of `end`.
const READS: &str =
    "import threading; seen = []; reader = threading.Thread(target=lambda: seen.extend(upto())); reader.start()";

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
