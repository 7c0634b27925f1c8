//! The recipes of docs/recipes.md, executed from the page, and what each one promises.

mod reader;

use crate::support::outside::nothing_was_broken;
use crate::support::postgres::SUMS;
use crate::support::until;
use dunlin_lab::{Lab, cgroup};
use reader::Reader;

/// Waits until the client in the background has made more writes. `count` is a command that prints their number.
#[track_caller]
fn writes_more(reader: &mut Reader, count: &str) {
    let mut writes = || -> usize {
        let said = reader.give("client", &format!("kill -0 $! && {count}"));
        said.parse().expect("a number")
    };
    let before = writes();
    until("more writes", || writes() >= before + 10);
}

/// Follows the recipe's moves there and back. The client must write before, between and after them.
#[track_caller]
fn moves_there_and_back(reader: &mut Reader, count: &str) {
    writes_more(reader, count);
    for node in ["n2", "n1"] {
        reader.follow_to("dunlin move");
        writes_more(reader, count);
        // A child that had ended before the move can still be listed.
        reader.lab.until(&format!("the whole server is on {node}"), |rows| {
            !rows.is_empty() && rows.iter().all(|row| row.node == node)
        });
    }
}

#[test]
fn redis_keeps_its_client_and_every_acknowledged_write() {
    let mut reader = Reader::new("recipe-redis", "redis", None);
    reader.give("client", "touch answers");
    reader.follow_to("incr counter");
    moves_there_and_back(&mut reader, "wc -l <answers");
    nothing_was_broken(&reader.lab);
    reader.follow_to("kill $!");
    reader.give("client", "wait");
    let answers = reader.give("client", "cat answers");
    let last = answers.lines().count();
    assert!(answers.lines().eq((1..=last).map(|n| n.to_string())), "{answers}");
    let kept: usize = reader.follow_to("get counter").parse().expect("a number");
    assert!([last, last + 1].contains(&kept), "{kept} of {last} writes are kept");
    reader.finish();
}

#[test]
fn postgresql_fails_no_transaction_and_keeps_each() {
    let mut reader = Reader::new("recipe-pg", "PostgreSQL", None);
    reader.follow_to("pgbench --client");
    moves_there_and_back(&mut reader, "psql -tAc 'select count(*) from pgbench_history'");
    let report = reader.follow_to("cat report");
    let kept = reader.follow_to("pgbench_history");
    assert!(report.contains(&format!("actually processed: {kept}\n")), "{kept} rows");
    assert_eq!(reader.give("client", &format!("psql -tAc '{SUMS}'")), "t");
    reader.follow_to("dunlin kill");
    until("the shutdown", || reader.lab.ps().is_empty());
    let is_running = reader.srv("pg/data/postmaster.pid").exists();
    assert!(!is_running, "it did not shut down in order");
    reader.finish();
}

/// Lets the programs of both nodes use all CPUs of the machine.
fn lift_cpu_limits(lab: &Lab) {
    let unified = cgroup::of_lab(&cgroup::mount().expect("cgroup2"), lab.name());
    let old = cgroup::limits_of_lab(lab.name()).into_iter();
    let limits = old.map(|group| (group, "cpu.cfs_quota_us", "-1"));
    for (group, file, unlimited) in limits.chain([(unified, "cpu.max", "max")]) {
        let paths = ["n1", "n2"].map(|node| group.join(node).join(file));
        for path in paths.iter().filter(|path| path.exists()) {
            std::fs::write(path, unlimited).expect("a limit can be lifted");
        }
    }
}

#[test]
fn a_batch_spreads_by_itself_and_its_results_are_right() {
    // The nodes are so slow that no job ends before the batch has spread.
    let mut reader = Reader::new("recipe-batch", "A batch of jobs", Some(10));
    // Lines of few different letters cost gzip the most time for their size.
    let logs = "for n in 1 2 3 4; do head -c 20K /dev/urandom | basenc --base2msbf >/srv/batch/$n.log; done";
    reader.give("n1", &format!("mkdir /srv/batch; {logs}"));
    reader.follow_to("dunlin run");
    until("jobs on both nodes", || {
        let rows = reader.lab.ps();
        let has_job = |node| {
            rows.iter()
                .any(|row| row.node == node && row.command.starts_with("gzip"))
        };
        assert!(!rows.is_empty(), "the batch has ended on n1");
        has_job("n1") && has_job("n2")
    });
    until("the balancer tells of its move", || {
        reader.give("n1", "dunlin why n1").contains("moved to n2")
    });
    reader.follow_to("dunlin why");
    lift_cpu_limits(&reader.lab);
    reader.follow_to("gzip --test");
    reader.give("n1", "(for log in *.log; do zcat $log.gz | cmp - $log || exit; done)");
    reader.finish();
}
