//! The shm service: its monopoly on new names, its successors, and whose memory its files are.

use super::directory::at_once;
use super::files::agents;
use super::{SIGKILL, run, set_up};
use crate::file_root::Apart;
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::until;
use dunlin_lab::{Lab, Options};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const MAKE: &str = "make = lambda name: libc.mknod(b'/dev/shm/' + name.encode(), 0o100600, c_long(0)) == 0";

fn makers(lab: &Lab, workshop: &crate::support::Workshop) -> [Agent; 3] {
    agents(lab, workshop).map(|mut agent| {
        run(&mut agent, &format!("import multiprocessing; {MAKE}"));
        agent
    })
}

/// Returns when an agent has made names while all daemons were stopped. A node gets the monopoly only some time after others
/// have used /dev/shm.
fn monopolize(lab: &Lab, agent: &mut Agent) {
    const LOCK: &str = "multiprocessing.Lock() and libc.access(b'/dev/shm/missing', 0)";
    const NAMES: &str = "make('new'), os.rename('/dev/shm/new', '/dev/shm/old'), os.unlink('/dev/shm/old')";
    let signal_all = |signal| {
        for node in NODES {
            kill_process(Pid::from_raw(lab.daemon(node).unwrap().pid).unwrap(), signal).unwrap();
        }
    };
    until("a name needs no daemon", || {
        assert_eq!(agent.ask(LOCK), "-1");
        signal_all(Signal::STOP);
        agent.send(NAMES);
        let early = agent.answer_within(Duration::from_millis(500));
        signal_all(Signal::CONT);
        let is_early = early.is_some();
        assert_eq!(early.unwrap_or_else(|| agent.answer()), "(True, None, None)");
        is_early
    });
}

#[test]
fn a_node_that_alone_makes_names_asks_nobody_and_misses_no_name() {
    let (lab, workshop) = set_up("shm-monopoly");
    let mut all = makers(&lab, &workshop);
    assert_eq!(all[1].ask("make('earlier')"), "True");
    monopolize(&lab, &mut all[0]);
    assert_eq!(all[0].ask("make('own'), make('earlier')"), "(True, False)");
    assert_eq!(all[2].ask("make('own'), make('later')"), "(False, True)");
    assert_eq!(all[0].ask("make('later')"), "False");

    // A name leaves with its process, and another is changed from afar.
    let mut mover = all[0].fork("mover");
    run(&mut mover, "f = open('/dev/shm/travels', 'w')");
    monopolize(&lab, &mut all[0]);
    lab.move_process(mover.pid, "n3");
    assert_eq!(all[0].ask("make('travels')"), "False");
    monopolize(&lab, &mut all[0]);
    run(&mut all[0], "os.rename('/dev/shm/earlier', '/dev/shm/renamed')");
    assert_eq!(all[0].ask("make('renamed'), make('earlier')"), "(False, True)");

    for first in 0..3 {
        monopolize(&lab, &mut all[first]);
        let counts = at_once(&mut all, &format!("sum(make('{first}-%d' % n) for n in range(100))"));
        assert_eq!(counts.iter().map(|it| it.parse::<u32>().unwrap()).sum::<u32>(), 100);
    }
}

#[test]
fn a_monopoly_ends_with_its_daemon_and_in_a_drain() {
    let (lab, workshop) = set_up("shm-monopoly-ends");
    let [mut one, mut two, mut three] = makers(&lab, &workshop);
    monopolize(&lab, &mut one);
    lab.signal_daemon("n1", SIGKILL);
    [&mut one, &mut two].into_iter().for_each(|it| it.send("make('a')"));
    lab.start_daemon("n1");
    assert_ne!(one.answer(), two.answer());

    monopolize(&lab, &mut one);
    lab.signal_daemon("n2", SIGKILL);
    assert_eq!(one.ask("make('b')"), "True");
    lab.start_daemon("n2");
    assert_eq!(two.ask("make('b'), make('c')"), "(False, True)");
    assert_eq!(one.ask("make('c')"), "False");

    monopolize(&lab, &mut three);
    assert_eq!(three.ask("make('d')"), "True");
    lab.kill(three.pid, SIGKILL);
    lab.until("its end", |rows| rows.iter().all(|row| row.pid != three.pid));
    must(&lab, &["drain", "n3"]);
    for agent in [&mut one, &mut two] {
        assert_eq!(agent.ask("make('d')"), "False");
    }

    monopolize(&lab, &mut two);
    assert_eq!(two.ask("make('e')"), "True");
    must(&lab, &["lab", "off", "n2"]);
    assert_eq!(one.ask("make('e')"), "True");
}

/// A native node makes a name without asking.
#[test]
fn no_node_misses_the_names_of_a_native_one() {
    let (lab, workshop) = super::set_up_native("shm-beside-native", &["n3"]);
    let [mut one, _, mut three] = makers(&lab, &workshop);
    for n in 0..3 {
        assert_eq!(one.ask(&format!("make('own{n}')")), "True");
        run(&mut three, &format!("open('/dev/shm/{n}', 'wb', 0).write(b'x')"));
        assert_eq!(one.ask(&format!("make('{n}')")), "False");
    }
}

/// Kills the service of n1, and waits for the next.
fn kill_service(it: &Apart) {
    let old = it.named("dunlin-shm\n", "n1");
    kill_process(Pid::from_raw(old).unwrap(), Signal::KILL).unwrap();
    until("its end", || !std::path::Path::new(&format!("/proc/{old}")).exists());
    rustix::fs::statfs(format!("/proc/{}/root/dev/shm", it.init("n1"))).unwrap();
}

#[test]
fn programs_keep_their_files_and_locks_when_the_service_is_killed() {
    let it = Apart::new("shm-successor");
    let [mut one, mut two, _] = agents(&it.lab, &it.workshop);
    run(&mut one, "import fcntl; os.mkdir('/dev/shm/d'); os.chdir('/dev/shm/d')");
    let mut waiter = one.fork("waiter");
    run(
        &mut one,
        "gone = open('gone', 'w+b', 0); gone.write(b'kept'); os.unlink('gone')",
    );
    run(&mut one, "f = open('locked', 'w+b', 0); fcntl.flock(f, fcntl.LOCK_EX)");
    run(
        &mut one,
        "fcntl.lockf(f, fcntl.LOCK_EX, 30); fcntl.lockf(f, fcntl.LOCK_UN, 10, 10)",
    );
    run(&mut one, "m = shm_create('/m', 1); m[0] = 5");
    run(&mut two, "m = mapped(shm_open('/m')); m[0] += 1");
    run(&mut waiter, "f = open('locked', 'r+b', 0)");
    waiter.send("fcntl.lockf(f, fcntl.LOCK_EX, 1, 25)");

    // No daemon is needed for that.
    it.lab.signal_daemon("n1", SIGKILL);
    kill_service(&it);
    assert_eq!(
        one.ask("os.pread(gone.fileno(), 9, 0), os.stat('locked').st_size"),
        "(b'kept', 0)"
    );
    it.lab.start_daemon("n1");
    kill_service(&it);

    assert_eq!(two.ask("sh('flock -n d/locked true || echo locked')"), "'locked'");
    run(&mut two, "import fcntl; f = open('/dev/shm/d/locked', 'r+b', 0)");
    let mut lock_at = |byte| two.ask(&format!("fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, {byte})"));
    assert_eq!([5, 15, 25].map(|byte| lock_at(byte) == "None"), [false, true, false]);
    assert_eq!(waiter.answered(), None);
    run(&mut one, "f.close()");
    assert_eq!(waiter.answer(), "None");
    assert_eq!(one.ask("m[0], mapped(shm_open('/m'))[0]"), "(6, 6)");

    let used = "__import__('shutil').disk_usage('/dev/shm').used";
    let before: u64 = one.ask(used).parse().unwrap();
    run(&mut one, "gone.close()");
    until("the deleted file is freed", || {
        one.ask(used).parse::<u64>().unwrap() < before
    });
    run(&mut one, "log = open('log', 'wb', 0)");
    kill_service(&it);
    it.lab.move_process(one.pid, "n3");
    assert_eq!(
        one.ask("log.write(b'moved'), open('log').read(), m[0]"),
        "(5, 'moved', 6)"
    );
}

#[test]
fn no_call_is_lost_or_doubled_when_the_service_is_killed() {
    const WORK: &str = "
os.chdir('/dev/shm'); log = open('log', 'ab', 0); turns = 0
while not os.path.exists('stop'):
    log.write(b'%d\\n' % turns); turns += 1
    with open('a', 'xb', 0) as new: new.write(b'x')
    os.mkdir('d'); os.link('a', 'd/b'); os.rename('d/b', 'c'); os.rmdir('d'); os.unlink('a'); os.unlink('c')
    multiprocessing.Lock()";
    let it = Apart::new("shm-kills");
    let [mut one, ..] = makers(&it.lab, &it.workshop);
    one.send(&format!("exec({WORK:?})"));
    it.at_home("until test -s /dev/shm/log; do :; done");
    let kills = std::env::var("DUNLIN_SHM_KILLS").map_or(40, |it| it.parse().unwrap());
    (0..kills).for_each(|_| kill_service(&it));
    it.at_home("touch /dev/shm/stop");
    assert_eq!(one.answer(), "None");
    assert_eq!(one.ask("list(map(int, open('log'))) == list(range(turns))"), "True");
    assert_eq!(one.ask("sorted(os.listdir())"), "['log', 'stop']");
}

#[test]
fn what_a_run_writes_counts_for_its_memory_limit() {
    let lab = Lab::up("shm-limit", &Options::default());
    let limited =
        |script: &str| lab.dunlin(&["run", "--memory", "32M", "--cwd", "/dev/shm", "--", "sh", "-ec", script]);
    let take_megabytes = || {
        let said = must(&lab, &["run", "--", "sh", "-c", "du -m /dev/shm/f; rm /dev/shm/f"]);
        said.split('\t').next().unwrap().parse::<u32>().unwrap()
    };
    // The run is then at its limit, so it may be killed before it has said why it fails.
    for way in [
        "dd if=/dev/zero of=f bs=1M count=96",
        "dd if=/dev/zero bs=64k count=1536 >>f",
    ] {
        assert!(!limited(way).status.success(), "{way}");
        assert!((16..=32).contains(&take_megabytes()), "{way}");
    }
    let refused = limited("fallocate -l 96M f");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("No space left"),
        "{refused:?}"
    );
    assert_eq!(take_megabytes(), 0);
    // What is removed counts no more.
    let thrice = limited("for n in 1 2 3; do truncate -s 0 f; dd if=/dev/zero of=f bs=1M count=20; done");
    assert!(thrice.status.success(), "{thrice:?}");
    assert_eq!(take_megabytes(), 20);
}
