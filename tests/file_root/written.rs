//! A drain does not separate a program from the files that it writes by name.

use crate::support::commands::{must, start};
use crate::support::until;
use dunlin_lab::{Lab, Options};

fn sh(lab: &Lab, node: &str, script: &str) -> String {
    lab.node(node).run(&["sh", "-c", script]).wait().stdout
}

#[test]
fn a_drain_names_written_files_and_both_of_its_hints_work() {
    let lab = Lab::up("written", &Options::default());
    let job = "import itertools, time\nfor n in itertools.count():\n    print(n, file=open('/srv/job/results', 'a'))\n    time.sleep(.05)";
    sh(
        &lab,
        "n1",
        &format!("mkdir /srv/job; echo \"{job}\" >/srv/job.py; echo old >/opt/input"),
    );
    let counter = start(&lab, "n1", &["--cwd", "/"], "exec /usr/bin/python3 /srv/job.py");
    let in_cwd = start(&lab, "n1", &["--cwd", "/mnt"], "mkdir d; date >d/$$; exec sleep 1000");
    let reader = start(
        &lab,
        "n1",
        &["--cwd", "/opt"],
        "cat input; echo $$ >my.pid; exec sleep 1000",
    );
    lab.until("both sleep", |rows| {
        rows.iter().filter(|it| it.command == "sleep 1000").count() == 2
    });
    let results = |node: &str| {
        Vec::from_iter(
            sh(&lab, node, "cat /srv/job/results")
                .lines()
                .map(|it| it.parse::<usize>().unwrap()),
        )
    };
    until("the job writes", || !results("n1").is_empty());

    let drained = lab.dunlin(&["drain", "n1"]);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert_eq!(drained.status.code(), Some(4), "{said}");
    assert!(
        said.contains(&format!("process {in_cwd}: file /mnt/d/{in_cwd}")),
        "{said}"
    );
    assert!(
        said.contains(&format!("`dunlin volumes add {counter} /srv/job`")),
        "{said}"
    );
    let stay = || [counter, in_cwd, reader].map(|pid| lab.process(pid).unwrap().node == "n1");
    assert_eq!(stay(), [true, true, false]);

    must(&lab, &["volumes", "add", &counter.to_string(), "/srv/job"]);
    assert_eq!(lab.dunlin(&["drain", "n1"]).status.code(), Some(4));
    assert_eq!(stay(), [false, true, false]);
    must(&lab, &["drain", "n1", "--leave-files"]);
    must(&lab, &["lab", "off", "n1"]);
    let before = results("n2").len();
    until("the job goes on", || results("n2").len() > before);
    assert!(results("n2").into_iter().enumerate().all(|(at, number)| at == number));
}

#[test]
fn a_user_namespace_opens_no_directory_to_the_search() {
    let lab = Lab::up("written-rights", &Options::default());
    let script = "echo; exec setpriv --reuid 2000 --regid 2000 --clear-groups unshare -Ur sh -c 'sleep 1000; :' /mnt";
    start(&lab, "n1", &["--cwd", "/"], script);
    lab.until("it sleeps", |rows| rows.iter().any(|it| it.command == "sleep 1000"));
    sh(
        &lab,
        "n1",
        "sleep .1; cd /mnt; mkdir -m 700 closed; echo | tee open closed/secret; chown 2000 open closed/secret",
    );
    let said = String::from_utf8(lab.dunlin(&["drain", "n1"]).stderr).unwrap();
    assert!(said.contains("/mnt/open") && !said.contains("secret"), "{said}");
}
