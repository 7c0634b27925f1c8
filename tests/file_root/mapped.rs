//! Several nodes map one file.

use super::{Apart, OWN, does};
use crate::support::agent::Agent;
use crate::support::commands::{must, rows, start};
use crate::support::{program, until};
use dunlin_lab::harness::request;
use std::time::Duration;

const SIGKILL: i32 = 9;
/// Long enough for a command that need not wait.
const A_WHILE: Duration = Duration::from_millis(300);

/// An agent on each of these nodes, with the classes of `mapped_work.py`.
fn agents<const N: usize>(it: &Apart, nodes: [&str; N]) -> [Agent; N] {
    std::array::from_fn(|index| {
        let mut agent = it.agent(&format!("agent{index}"));
        let loads = format!("index = {index}; exec(open({:?}).read())", program("mapped_work.py"));
        does(&mut agent, &[&loads]);
        if nodes[index] != "n1" {
            it.lab.move_process(agent.pid, nodes[index]);
        }
        agent
    })
}

/// Makes [`OWN`] a volume. The result gives it to another node.
fn make_volume(it: &Apart) -> impl Fn(&str) {
    let pid = start(&it.lab, "n1", &["--volume", OWN, "--cwd", "/"], "exec sleep 1000");
    move |node| {
        must(&it.lab, &["move", &pid.to_string(), node]);
        until("the volume has arrived", || {
            let row = &rows(&it.lab, &["volumes"])[0];
            row["node"] == node && row["state"] == "ready"
        });
    }
}

#[test]
fn a_mapping_reaches_what_is_added_under_a_new_owner() {
    let it = Apart::new("mapped-growth");
    let (move_volume, [mut writer, mut mapper]) = (make_volume(&it), agents(&it, ["n1", "n2"]));
    let maps = "file = open('pages', 'w+b'); file.truncate(1 << 20); pages = mmap.mmap(file.fileno(), 0)";
    does(&mut mapper, &[maps, "pages[0]", "file.truncate(1)"]);
    move_volume("n3");
    does(
        &mut writer,
        &["os.pwrite(os.open('pages', os.O_WRONLY), b'x', (1 << 20) - 1)"],
    );
    assert_eq!(mapper.ask("pages[-1:]"), "b'x'");
}

fn begin(all: &mut [Agent], kind: &str) {
    // SQLite has no queue for its lock.
    let pause = if kind == "Words" { 0.0 } else { 0.03 };
    all.iter_mut()
        .for_each(|it| does(it, &[&format!("work = {kind}(index)")]));
    all.iter_mut()
        .for_each(|it| does(it, &[&format!("worker = Worker(work, {pause})")]));
    advance(all);
}

#[track_caller]
fn advance(all: &mut [Agent]) {
    all.iter_mut().for_each(|it| it.send("worker.advance(3)"));
    all.iter().for_each(|it| assert_eq!(it.answer(), "None"));
}

#[track_caller]
fn no_step_is_lost(all: &mut [Agent]) {
    let counts = all.iter_mut().map(|it| it.ask("worker.stop()"));
    let steps: u64 = counts.map(|it| it.parse::<u64>().expect(&it)).sum();
    all.iter_mut()
        .for_each(|it| assert_eq!(it.ask("work.total()"), steps.to_string()));
}

/// The workers change between the two nodes that lack the volume, and daemons are killed.
fn work_in_volume(kind: &str, rounds: usize) {
    const AFAR: [&str; 2] = ["n2", "n3"];
    let it = Apart::new(&format!("mapped-{}", kind.to_lowercase()));
    let (_, mut all) = (make_volume(&it), agents(&it, ["n2", "n3", "n2"]));
    begin(&mut all, kind);
    for round in 1..=rounds {
        for index in 0..3 {
            it.lab.move_process(all[index].pid, AFAR[(index + round) % 2]);
            advance(&mut all);
        }
        for node in ["n1", AFAR[round % 2]] {
            it.lab.signal_daemon(node, SIGKILL);
            it.lab.start_daemon(node);
            advance(&mut all);
        }
    }
    no_step_is_lost(&mut all);
}

#[test]
fn two_nodes_write_the_same_pages() {
    work_in_volume("Words", 1);
}

#[test]
fn two_nodes_commit_to_sqlite_in_wal_mode() {
    work_in_volume("Sqlite", 1);
}

#[test]
fn two_nodes_commit_to_lmdb() {
    work_in_volume("Lmdb", 1);
}

#[test]
fn a_busy_database_leaves_its_home_and_returns() {
    let it = Apart::new("mapped-home");
    let mut all = agents(&it, ["n1"]);
    for kind in ["Sqlite", "Lmdb"] {
        begin(&mut all, kind);
        does(&mut all[0], &["worker.pause = 0"]);
        for node in ["n2", "n3", "n1", "n3", "n1"] {
            it.lab.move_process(all[0].pid, node);
            advance(&mut all);
        }
        no_step_is_lost(&mut all);
    }
}

#[test]
fn calls_and_mappings_of_other_nodes_see_each_other() {
    let it = Apart::new("mapped-calls");
    let [mut mapper, mut other] = agents(&it, ["n2", "n3"]);
    does(&mut mapper, &["words = Words(0).words; words[0] = 1"]);
    assert_eq!(other.ask("open('words', 'rb').read(1)[0]"), "1");
    does(
        &mut other,
        &["seen = mmap.mmap(os.open('words', 0), 0, prot=mmap.PROT_READ)"],
    );
    for value in ["2", "3"] {
        does(&mut mapper, &[&format!("words[0] = {value}")]);
        assert_eq!(other.ask("seen[0]"), value);
    }
    assert_eq!(mapper.ask("words[0]"), "3");
    does(&mut other, &["os.write(os.open('words', os.O_WRONLY), bytes([4]))"]);
    assert_eq!([mapper.ask("words[0]"), other.ask("seen[0]")], ["4", "4"]);
    // Its oplock for reading does not do for a new mapping.
    does(&mut other, &["words = Words(1).words; seen[0]; words[0] = 5"]);
    assert_eq!(mapper.ask("words[0]"), "5");
}

#[test]
fn a_reader_of_lmdb_sees_a_writer_that_comes_later() {
    let it = Apart::new("mapped-reader");
    let [mut moved, mut reader, mut writer] = agents(&it, ["n1", "n2", "n3"]);
    for (agent, is_at_home) in [(&mut moved, true), (&mut reader, false)] {
        does(
            &mut writer,
            &["work = Lmdb(0); work.step(); before = work.total(); work.base.close()"],
        );
        // Only an old file is cached.
        does(agent, &["time.sleep(1.1); work = Lmdb(0, readonly=True)"]);
        if is_at_home {
            it.lab.move_process(agent.pid, "n2");
        }
        assert_eq!(agent.ask("work.total()"), writer.ask("before"));
        does(
            &mut writer,
            &["work = Lmdb(0); [work.step() for _ in range(30)]; work.base.close()"],
        );
        assert_eq!(agent.ask("work.total()"), writer.ask("before + 30"));
        does(agent, &["work.base.close()"]);
    }
}

#[test]
fn a_sleeper_gets_a_mutex_that_another_node_has_unlocked_or_left_to_the_dead() {
    const EOWNERDEAD: &str = "130";
    let it = Apart::new("mapped-mutex");
    let [mut first] = agents(&it, ["n1"]);
    does(&mut first, &["mutex = Mutex(0); mutex.lock()"]);
    let mut second = first.fork("second");
    second.send("mutex.lock()");
    assert_eq!(second.answer_within(A_WHILE), None);
    it.lab.move_tree(first.pid, "n2");
    let is_refused_at_home = |agent: &Agent| {
        let refused = format!("{:?}", it.lab.move_as(request(agent.pid, "n1")).unwrap_err());
        assert!(refused.contains("words") && refused.contains("--volume"), "{refused}");
    };
    is_refused_at_home(&second);
    it.lab.move_process(second.pid, "n3");
    assert_eq!(second.answer_within(A_WHILE), None);
    assert_eq!([first.ask("mutex.unlock()"), second.answer()], ["0", "0"]);
    is_refused_at_home(&first);
    first.send("mutex.lock()");
    assert_eq!(first.answer_within(A_WHILE), None);
    it.lab.kill(second.pid, SIGKILL);
    assert_eq!(first.answer(), EOWNERDEAD);
}

mod soak {
    #[test]
    fn mapped_files_lose_nothing_in_many_rounds() {
        for kind in ["Words", "Sqlite", "Lmdb"] {
            super::work_in_volume(kind, 20);
        }
    }
}
