//! A program with `--checkpoint` outlives its node.

use super::fails;
use super::points::{Counter, VOLUME, in_volume, listed};
use crate::file_root::Apart;
use crate::support::chance::kill_steps;
use crate::support::commands::{events, must, rows, shut_down, start};
use crate::support::fuse::{cut_power_in, while_fused};
use crate::support::outside::PYTHON;
use crate::support::until;
use dunlin_lab::Lab;

/// Cuts the power of a node, and returns another one.
fn cut(lab: &Lab, node: &str) -> &'static str {
    must(lab, &["lab", "off", node]);
    if node == "n3" { "n2" } else { "n3" }
}

fn switch_on(lab: &Lab, node: &str) {
    must(lab, &["lab", "on", node]);
    until("all is well", || lab.dunlin(&["status"]).status.success());
}

/// The node on which the first process of a program runs, if `asked` knows of one.
fn node_of(lab: &Lab, asked: &str, name: &str) -> Option<String> {
    let mut all = lab.node(asked).ps().into_iter();
    all.find(|row| row.name.as_deref() == Some(name)).map(|row| row.node)
}

fn node_of_job(lab: &Lab, asked: &str) -> Option<String> {
    node_of(lab, asked, "job")
}

fn until_elsewhere(lab: &Lab, asked: &str, dead: &str) {
    until("the job goes on", || {
        node_of_job(lab, asked).is_some_and(|it| it != dead)
    });
}

/// Returns when two nodes have a checkpoint that is newer than this call.
pub fn until_saved(lab: &Lab) {
    for _ in 0..2 {
        let known = Vec::from_iter(listed(lab).into_iter().map(|row| row["id"].clone()));
        until("it has a new checkpoint", || {
            let mut all = listed(lab).into_iter();
            all.any(|row| !known.contains(&row["id"]) && row["nodes"][1].is_string() && row["pause_ms"].is_f64())
        });
    }
}

#[test]
fn a_job_goes_on_from_its_checkpoint_when_its_node_dies() {
    let it = Apart::new("job");
    let (lab, job) = (&it.lab, Counter::start(&it, &["--checkpoint", "1s"]));
    until_saved(lab);
    assert!(rows(lab, &["ps", "--programs"])[0]["checkpoint_age_seconds"].is_u64());
    let asked = cut(lab, "n1");
    until_elsewhere(lab, asked, "n1");
    switch_on(lab, "n1");
    assert!(job.first_step() > 1, "it has begun anew");
    job.goes_on();
    assert_eq!(events(lab, "restored").len(), 1);

    let steps = job.finish();
    assert_eq!(in_volume(lab, "n1", "ls parts"), format!("{steps}\n"));
    until("its checkpoints are deleted", || listed(lab).is_empty());
}

#[test]
fn a_job_that_has_no_checkpoint_yet_begins_again_with_its_first_files() {
    let it = Apart::new("job-zero");
    let lab = &it.lab;
    it.at_home(&format!("mkdir -p {VOLUME}; echo input >{VOLUME}/input"));
    let flags = [
        "--name",
        "job",
        "--checkpoint",
        "1h",
        "--volume",
        VOLUME,
        "--cwd",
        VOLUME,
    ];
    start(
        lab,
        "n1",
        &flags,
        "cat input && rm input && mkdir output && exec sleep 999",
    );
    until("it has begun", || must(lab, &["logs", "job"]) == "input\n");
    let asked = cut(lab, "n1");
    until_elsewhere(lab, asked, "n1");
    until("it has begun again", || {
        in_volume(lab, asked, "ls") == "output\n" && must(lab, &["--node", asked, "logs", "job"]) == "input\n"
    });
}

#[test]
fn a_job_goes_on_after_a_move_a_drain_a_restart_and_a_sleep() {
    let it = Apart::new("job-journey");
    let (lab, job) = (&it.lab, Counter::start(&it, &["--checkpoint", "1s"]));
    let commands: [&[&str]; 6] = [
        &["hibernate", "job"],
        &["wake", "job"],
        &["move", "job", "n2"],
        &["drain", "n2"],
        &["restart", "job"],
        &["kill", "-9", "job"],
    ];
    for words in commands {
        must(lab, words);
        if words[0] != "hibernate" {
            job.goes_on();
            until_saved(lab);
        }
    }
    assert!(job.first_step() > 1, "it has begun anew");
    job.finish();
}

#[test]
fn a_job_goes_on_after_all_nodes_were_off() {
    let it = Apart::new("job-blackout");
    let (lab, job) = (&it.lab, Counter::start(&it, &["--checkpoint", "1s"]));
    until_saved(lab);
    shut_down(lab, "n3");
    for node in ["n2", "n1"] {
        cut(lab, node);
    }
    for node in ["n1", "n2", "n3"] {
        must(lab, &["lab", "on", node]);
    }
    until_elsewhere(lab, "n3", "");
    assert!(job.first_step() > 1, "it has begun anew");
    job.finish();
}

#[test]
fn a_job_is_refused_what_no_rollback_takes_back() {
    let it = Apart::new("job-refusals");
    let lab = &it.lab;
    let job = ["run", "-d", "--name", "job", "--checkpoint", "1s"];
    let refused = |flags: &[&str], why| fails(lab, &[&job, flags, &["--", "sleep", "999"]].concat(), 125, why);
    refused(&["--cwd", "/"], "--repeat-writes");
    let own = ["--volume", VOLUME, "--cwd", VOLUME];
    let rival = start(lab, "n1", &own, "exec sleep 999");
    refused(&own, &format!("process {rival} uses the volume"));
    must(lab, &["stop", &rival.to_string()]);

    let server = format!("exec {PYTHON} -m http.server 4711");
    start(lab, "n1", &[&job[2..], &own].concat(), &server);
    until("a server is never rolled back", || {
        events(lab, "unsaved")
            .iter()
            .any(|it| it.contains("it listens at port 4711"))
    });
    until("it has no checkpoint", || listed(lab).is_empty());
    fails(lab, &["status"], 1, "");
    must(lab, &["stop", "job"]);
    start(lab, "n1", &[&job[2..], &own, &["--lose-writes"]].concat(), &server);
    until_saved(lab);
    let asked = cut(lab, "n1");
    until_elsewhere(lab, asked, "n1");
    let get = "import urllib.request as it; print(it.urlopen('http://127.0.0.1:4711').status)";
    let node = node_of_job(lab, asked).unwrap();
    assert_eq!(lab.node(&node).run(&[PYTHON, "-c", get]).wait().stdout, "200\n");
}

#[test]
fn a_job_outlives_daemons_that_are_killed_while_it_is_saved() {
    let it = Apart::new("job-kills");
    let (lab, job) = (&it.lab, Counter::start(&it, &["--checkpoint", "1h"]));
    for node in ["n1", "n2"] {
        let (mut steps, stride) = kill_steps(30);
        loop {
            lab.signal_daemon(node, 9);
            lab.start_daemon_with_fuse(node, steps);
            let save = || lab.dunlin(&["--node", "n3", "checkpoint", "job"]).status.success();
            let (is_done, has_survived) = while_fused(lab, node, None, save);
            println!("{node} was killed at step {steps}: done {is_done}");
            job.goes_on();
            must(lab, &["checkpoints", "verify"]);
            if is_done && has_survived {
                break;
            }
            steps += stride;
        }
    }
    assert_eq!(job.first_step(), 1, "it was rolled back");
    job.finish();
}

/// Kills the daemon of n1 at the steps of a restore. The job must stay on n1.
pub fn kill_in_restores(lab: &Lab, name: &str, goes_on: impl Fn()) {
    let (mut steps, stride) = kill_steps(30);
    loop {
        must(lab, &["checkpoint", name]);
        lab.signal_daemon("n1", 9);
        lab.start_daemon_with_fuse("n1", steps);
        let restart = || lab.dunlin(&["--node", "n3", "restart", name]).status.success();
        let (is_done, has_survived) = while_fused(lab, "n1", None, restart);
        println!("killed at step {steps}: done {is_done}");
        goes_on();
        if is_done && has_survived {
            break;
        }
        steps += stride;
    }
}

/// Cuts the power of a job's node at the steps of a checkpoint, and at those of a restore.
pub fn cut_in_saves_and_restores(lab: &Lab, name: &str, goes_on: impl Fn()) {
    must(lab, &["checkpoint", name]);
    for command in ["checkpoint", "restart"] {
        let (mut steps, stride) = kill_steps(90);
        loop {
            let node = node_of(lab, "n3", name).unwrap();
            let off_and_on = || drop([must(lab, &["lab", "off", &node]), must(lab, &["lab", "on", &node])]);
            let work = || lab.dunlin(&["--node", &node, command, name]).status.success();
            let is_done = cut_power_in(lab, &node, steps, off_and_on, work);
            println!("{node} was cut at step {steps} of {command}: done {is_done}");
            goes_on();
            must(lab, &["checkpoints", "verify"]);
            if is_done {
                break;
            }
            steps += stride;
        }
    }
}

#[test]
fn a_job_outlives_daemons_that_are_killed_while_it_is_restored() {
    let it = Apart::new("job-returns");
    let job = Counter::start(&it, &["--checkpoint", "1h", "--stay"]);
    kill_in_restores(&it.lab, "job", || job.goes_on());
    assert!(job.first_step() > 1, "it has begun anew");
    job.finish();
}

#[test]
fn a_job_outlives_power_cuts_while_it_is_saved_and_restored() {
    let it = Apart::new("job-cuts");
    let job = Counter::start(&it, &["--checkpoint", "1h", "--stay"]);
    cut_in_saves_and_restores(&it.lab, "job", || job.goes_on());
    job.finish();
}

/// Both programs do a tenth of their work for each file in $GATES, and some more while they wait for the next.
const WORK: &str = r#"
cat >Makefile <<'END'
OBJECTS = $(shell seq -f part%g.o 0 32)
sum: $(OBJECTS); echo 'int total; int main() { __builtin_printf("%d ", total); }' | gcc -xc - -xnone $^ -o $@
part%.o:
	until [ -e $(GATES)/$$(($* / 3)) ]; do sleep 0.05; done; echo $* >>built
	echo 'extern int total; __attribute__((constructor)) static void add() { total += $*; }' | gcc -O2 -xc -c - -o $@
END
make -s -j2 & make=$!
/usr/bin/python3 - <<'END' || exit
import hashlib, numpy, os, time
cells = numpy.random.default_rng(1).random((512, 512))
for step in range(330):
    while not os.path.exists(f"{os.environ['GATES']}/{step // 30}"):
        time.sleep(0.05)
    cells = numpy.sqrt(cells @ cells.T / 512 + cells) % 1
    with open('means', 'a') as file:
        print(cells.mean(), file=file)
    time.sleep(0.05)
print(hashlib.sha256(cells).hexdigest(), file=open('cells', 'w'))
END
wait $make && { ./sum; sort -n built | cksum; cksum means cells; } >result
"#;

#[test]
fn numpy_and_make_give_the_right_results_through_ten_power_cuts() {
    let it = Apart::new("job-proof");
    let (lab, gates, open) = (&it.lab, it.workshop.subdir("gates"), it.workshop.subdir("open"));
    for gate in 0..=10 {
        it.workshop.file(&format!("open/{gate}"), "");
    }
    let script = it.workshop.file("work", WORK);
    let command = |gates: &std::path::Path| format!("GATES={} exec sh {}", gates.display(), script.display());
    let flags = [
        "--name",
        "job",
        "--checkpoint",
        "1s",
        "--volume",
        VOLUME,
        "--cwd",
        VOLUME,
    ];
    start(lab, "n1", &flags, &command(&gates));
    for gate in 0..10 {
        until_saved(lab);
        it.workshop.file(&format!("gates/{gate}"), "");
        until_saved(lab);
        let node = node_of_job(lab, "n3").unwrap();
        let asked = cut(lab, &node);
        until_elsewhere(lab, asked, &node);
        switch_on(lab, &node);
    }
    it.workshop.file("gates/10", "");
    let undisturbed = it.at_home(&format!("({}); cat result", command(&open)));
    until("it is done", || listed(lab).is_empty());
    assert!(undisturbed.starts_with("528 "), "{undisturbed}");
    assert_eq!(in_volume(lab, "n1", "cat result"), undisturbed);
}

#[test]
fn a_job_that_has_outlived_its_node_sleeps_through_a_reboot_of_the_next() {
    let it = Apart::new("job-sleep");
    let (lab, job) = (&it.lab, Counter::start(&it, &["--checkpoint", "1h"]));
    must(lab, &["checkpoint", "job"]);
    let asked = cut(lab, "n1");
    until_elsewhere(lab, asked, "n1");
    switch_on(lab, "n1");
    let (node, first) = (node_of_job(lab, "n1").unwrap(), job.first_step());
    must(lab, &["hibernate", "job"]);
    must(lab, &["wake", "job"]);
    job.goes_on();
    must(lab, &["--node", &node, "hibernate", "--all"]);
    shut_down(lab, &node);
    until("its node counts as dead", || {
        String::from_utf8_lossy(&lab.dunlin(&["status"]).stdout).contains("on whose disk it sleeps")
    });
    switch_on(lab, &node);
    assert_eq!(job.first_step(), first);
    assert_eq!(events(lab, "restored").len(), 1);
    job.finish();
}
