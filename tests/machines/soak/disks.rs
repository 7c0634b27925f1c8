//! A program keeps the files of its first machine, on Debian's kernel and under systemd.

use crate::site::{ALIKE, Site};

/// Appends numbers by name and by a locked descriptor.
const JOB: &str = "exec 3>>by-descriptor
flock 3
echo ready
while n=$((n + 1)); do echo $n >&3; echo $n >>by-name; sleep 0.5; done
";

/// Writes a last word when it is told to end.
const STAYS: &str = "trap 'echo farewell >last; exit' TERM; echo ready; while :; do sleep 1000 & wait; done";

/// Each sqlite3 maps the index of the log for writing, and keeps it for a second.
const COUNTS: &str = "for turn in 1 2 3 4; do
sqlite3 -cmd '.timeout 100000' base 'update counter set n = n + 1' '.shell sleep 1' 'update counter set n = n + 1' || exit
sleep 1
done
";

#[test]
fn a_program_writes_to_the_disk_of_its_first_machine() {
    let site = Site::installed("disks", ALIKE);
    site.form_cluster("");
    let (n1, n2) = (&site.n1, &site.n2);
    n1.write("/var/tmp/job", JOB);
    n1.must("dunlin run -d --name job --cwd /var/tmp -- sh job");
    n1.until("dunlin logs job | grep ready");
    let counts_on = || {
        let before = n1.must("wc -l </var/tmp/by-name");
        n1.until(&format!(
            "test $(wc -l </var/tmp/by-name) -gt $(({} + 1))",
            before.trim()
        ));
        n1.must("! flock -n /var/tmp/by-descriptor true");
    };
    for to in ["n2", "n1", "n2"] {
        n1.must(&format!("dunlin move --tree job {to}"));
        counts_on();
    }
    site.both(|machine| machine.must("dpkg -i dunlin.deb"));
    site.until_both_are_up();
    counts_on();
    n2.must("test ! -e /var/tmp/by-name");

    n1.write("/var/tmp/counts", COUNTS);
    n1.must("sqlite3 /var/tmp/base 'pragma journal_mode=wal; create table counter as select 0 as n'");
    n1.must("cd /var/tmp; pid=$(dunlin run -d --on n2 -- sh counts) && sh counts && dunlin wait $pid");
    assert_eq!(n1.must("sqlite3 /var/tmp/base 'select n from counter'"), "16\n");

    // The shutdown sends the job home, and ends the other program while its files still answer.
    n1.write("/var/tmp/stays", STAYS);
    n1.must("dunlin run -d --name stays --stay --on n2 --cwd /var/tmp -- sh stays");
    n1.until("dunlin logs stays | grep ready");
    n2.power_off();
    counts_on();
    n1.must("dunlin kill job; dunlin wait job; test $? = 143");
    assert_eq!(n1.does("cat /var/tmp/last").said, "farewell\n", "{}", n2.console());
    n1.must("cd /var/tmp; for file in by-name by-descriptor; do seq $(wc -l <$file) | cmp - $file || exit; done");
}

/// Debian's kernel writes back copies of pages, and its glibc is another build than that of the labs.
#[test]
fn mapped_files_move_between_two_machines() {
    const SESSION: &str = "pragma journal_mode=wal; create table t (n); begin; insert into t values (7);
.shell echo ready; until test -e moved; do sleep 1; done
.connection 1
.open base
insert into t values (8);
.connection 0
commit; select 'sum', sum(n) from t;
";
    let site = Site::installed("mapped", ALIKE);
    site.form_cluster("");
    site.install_program("mapped_words.c");
    let n1 = &site.n1;
    n1.must(
        "mkdir /var/lib/data; dunlin run -d --name first --cwd /var/lib/data --volume /var/lib/data -- mapped_words 0",
    );
    n1.must("dunlin run -d --name second --cwd /var/lib/data -- mapped_words 1");
    n1.until("dunlin logs first | grep 'turn 40\\|Assert' || dunlin logs second | grep Assert");
    n1.must("cd /; dunlin move --verify first n2");
    n1.must("! journalctl | grep 'each written file is compared'");
    n1.must("dunlin run -- touch /var/lib/data/stop && dunlin wait first && dunlin wait second");

    n1.write("/var/tmp/session", SESSION);
    n1.must("dunlin run -d --name base --cwd /var/tmp -- sh -c 'exec sqlite3 base <session 2>&1'");
    n1.until("dunlin logs base | grep ready");
    n1.must("dunlin move --tree base n2 && touch /var/tmp/moved");
    let said = n1.until("dunlin logs base | grep -B9 '^sum'");
    assert!(said.contains("database is locked") && said.contains("sum|7"), "{said}");
}

/// tail(1) watches a log. Its lines pass a named pipe and a connection over loopback, whose ends change their machines.
#[test]
fn a_watch_a_named_pipe_and_loopback_join_two_kernels() {
    let site = Site::installed("joined", ALIKE);
    site.form_cluster("");
    let n1 = &site.n1;
    n1.must("cd /var/tmp; mkfifo pipe; echo 0 >log");
    for (name, command) in [
        ("sink", "socat -u TCP-LISTEN:7000,bind=127.0.0.1 CREATE:copy"),
        ("middle", "socat -u OPEN:pipe TCP:127.0.0.1:7000,retry=60"),
        ("tail", "tail -f -s 9999 log >pipe"),
    ] {
        n1.must(&format!(
            "dunlin run -d --name {name} --cwd /var/tmp -- sh -c 'exec {command}'"
        ));
    }
    n1.until("cmp /var/tmp/log /var/tmp/copy");
    for trip in ["tail n2", "sink n2", "tail n1", "middle n2", "sink n1"] {
        n1.must(&format!("dunlin move {trip} && seq 20000 >>/var/tmp/log"));
        n1.until("cmp /var/tmp/log /var/tmp/copy");
    }
    n1.must("cd /var/tmp; mkfifo new; dunlin run -d --on n2 -- sh -c 'echo word >new'; timeout 100 grep word new");
}

/// Debian's kernels show the boundaries in a stream as well.
#[test]
fn descriptors_and_messages_pass_between_two_kernels() {
    let site = Site::installed("passing", ALIKE);
    site.form_cluster("");
    site.install_program("passing.c");
    site.n1.must("dunlin run -d --name pair --cwd /var/tmp -- passing");
    let child = site.n1.until("dunlin logs pair | head -1 | grep .");
    for node in ["n2", "n1", "n2"] {
        site.n1.must(&format!(
            "dunlin move {} {node}; dunlin logs pair | wc -l >/tmp/before",
            child.trim()
        ));
        site.n1
            .until("[ $(dunlin logs pair | wc -l) -gt $(($(cat /tmp/before) + 5)) ] || dunlin logs pair | grep Assert");
    }
    let said = site.n1.must("dunlin logs pair");
    assert!(!said.contains("Assert"), "{said}");
}
