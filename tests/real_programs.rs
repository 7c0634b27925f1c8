//! Unmodified programs from Debian move again and again while they run. Their results are the same as without moves.
//! Each node has files of its own.

use crate::support::{Workshop, program, spec_in, until_it_ends, until_moved_enough};
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::ExitStatus;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;

/// The largest number of moves. After that, the program may finish undisturbed.
const MOST_MOVES: usize = 30;

/// Runs a command without moves, and in a lab where it moves until it ends. Each time it must succeed with the same
/// output and the same content in the files `leaves`. The command starts in a copy of the workshop's directory `input`.
#[track_caller]
fn same_when_moved(workshop: &Workshop, name: &str, argv: &[&str], tree: bool, leaves: &[&str]) {
    let sums = [&["sha256sum", "/dev/null"], leaves].concat();
    let still = start_directory(workshop, "unmoved");
    let done = Command::new(argv[0])
        .args(&argv[1..])
        .current_dir(&still)
        .output()
        .unwrap_or_else(|e| panic!("{}: {e}\nhint: scripts/prepare installs it", argv[0]));
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let left = Command::new(sums[0])
        .args(&sums[1..])
        .current_dir(&still)
        .output()
        .unwrap();
    assert!(left.status.success(), "{left:?}");
    let expected = [done.stdout, left.stdout].map(|said| String::from_utf8_lossy(&said).into_owned());

    let options = Options {
        files: Files::Own(Vec::new()),
        ..Options::default()
    };
    let (lab, moving) = (Lab::up(name, &options), workshop.path("moved"));
    until_moved_enough(|| {
        let copy = ["sh", "-c", "rm -rf moved; cp -r input moved"];
        assert_eq!(
            lab.node("n1").run_as(spec_in(&workshop.path(""), &copy)).wait().stderr,
            ""
        );
        let run = lab.node("n1").run_as(spec_in(&moving, argv));
        let moves = until_it_ends(&lab, run.pid, tree, MOST_MOVES);
        let ended = run.wait();
        assert_eq!(ended.status, ExitStatus::Code(0), "{ended:?}");
        let left = lab.node("n1").run_as(spec_in(&moving, &sums)).wait();
        assert_eq!([ended.stdout, left.stdout], expected);
        moves
    });
}

/// A directory with a copy of the files in `input`, and no others.
fn start_directory(workshop: &Workshop, name: &str) -> PathBuf {
    let dir = workshop.subdir(name);
    std::fs::remove_dir_all(&dir).expect("what an earlier run has left goes");
    workshop.subdir(name);
    for file in std::fs::read_dir(workshop.subdir("input")).expect("the input") {
        let file = file.expect("an entry");
        std::fs::copy(file.path(), dir.join(file.file_name())).expect("a copy");
    }
    dir
}

#[test]
fn python_with_threads() {
    let workshop = Workshop::new("python");
    let script = program("threads.py");
    let argv = ["/usr/bin/python3", script.to_str().unwrap(), "30"];
    same_when_moved(&workshop, "python", &argv, false, &[]);
}

#[test]
fn python_with_an_event_loop() {
    let workshop = Workshop::new("asyncio");
    let script = program("loops.py");
    let argv = ["/usr/bin/python3", script.to_str().unwrap(), "120"];
    same_when_moved(&workshop, "asyncio", &argv, false, &[]);
}

#[test]
fn xz_with_two_threads() {
    let workshop = Workshop::new("xz");
    let numbers = (0..1_100_000u64).fold(String::new(), |mut text, i| {
        let _ = writeln!(text, "{}", i * i % 1_000_003);
        text
    });
    std::fs::write(workshop.subdir("input").join("numbers"), &numbers).unwrap();
    same_when_moved(
        &workshop,
        "xz",
        &["xz", "-T2", "-2", "-k", "numbers"],
        false,
        &["numbers.xz"],
    );
}

#[test]
fn sqlite_in_a_loop_of_transactions() {
    let workshop = Workshop::new("sqlite");
    let mut sql = String::from("CREATE TABLE t(id INTEGER PRIMARY KEY, v INTEGER, s TEXT); CREATE INDEX i ON t(v);\n");
    for n in 0..600 {
        let _ = writeln!(
            sql,
            "BEGIN; WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM c WHERE x<40) \
             INSERT INTO t(v, s) SELECT (x*7919+{n})%1009, hex(x*{n}) FROM c; \
             UPDATE t SET v = (v*31+{n})%10007 WHERE id%97 = {n}%97; DELETE FROM t WHERE id%53 = {n}%53; {}",
            if n % 10 == 9 { "ROLLBACK;" } else { "COMMIT;" }
        );
    }
    sql += "SELECT count(*), sum(v), sum(length(s)), sum(id*v%1009) FROM t; PRAGMA integrity_check;\n";
    let script = workshop.file("script.sql", &sql);
    let read = format!(".read {}", script.display());
    same_when_moved(&workshop, "sqlite", &["sqlite3", "base.db", &read], false, &[]);
}

#[test]
fn sort_with_spill_files() {
    let workshop = Workshop::new("sort");
    let numbers = String::from_iter((0..900_000u64).map(|i| format!("{}\n", i * i % 1_000_003)));
    std::fs::write(workshop.subdir("input").join("numbers"), numbers).unwrap();
    let argv = ["sort", "-n", "-S", "1M", "-T", ".", "-o", "sorted", "numbers"];
    same_when_moved(&workshop, "sort", &argv, false, &["sorted"]);
}

/// cp(1) would fail if it moved between its stat(2) and its fstat(2). See "device number" in docs/known-faults.md.
#[test]
fn make_with_jobs_and_git_clone() {
    const RULES: &str = "PARTS := $(addsuffix .o, $(addprefix part, $(shell seq 200)))
all: $(PARTS) ; ar rcD all.a $^ && git init -q first && ln *.c *.o first && git -C first add . && \
  git -C first -c user.name=a -c user.email=a@example.org commit -qm a && git clone -q --no-local first second && \
  git -C second fsck && git -C second rev-parse HEAD^{tree}
part%.c: ; echo 'int part$*(void) { return $*; }' >$@
.SECONDARY:
";
    let workshop = Workshop::new("make");
    std::fs::write(workshop.subdir("input").join("Makefile"), RULES).unwrap();
    same_when_moved(
        &workshop,
        "make",
        &["make", "-s", "-j3"],
        true,
        &["all.a", "second/part4.o"],
    );
}

#[test]
fn a_pipeline_of_bash_as_a_tree() {
    let workshop = Workshop::new("bash");
    let script = "for i in 1 2 3; do \
        seq 1 400000 | awk -v i=$i '{ s = (s * 31 + $1 + i) % 1000003; print s }' | sort -n | tail -n 5000 | md5sum; done";
    same_when_moved(&workshop, "bash", &["bash", "-c", script], true, &[]);
}

/// There is always a child that was forked after the daemon last looked.
#[test]
fn a_shell_that_forks_all_the_time() {
    let workshop = Workshop::new("forks");
    let script = "n=0; for i in $(seq 250); do n=$((n + $(echo $i | cat | sed s/^/1/))); done; echo $n";
    same_when_moved(&workshop, "forks", &["bash", "-c", script], true, &[]);
}

#[test]
fn openssl_deriving_a_key() {
    let workshop = Workshop::new("openssl-kdf");
    let options =
        "kdf -keylen 32 -kdfopt digest:SHA256 -kdfopt pass:dunlin -kdfopt salt:alpina -kdfopt iter:3000000 PBKDF2";
    let argv: Vec<&str> = std::iter::once("openssl").chain(options.split(' ')).collect();
    same_when_moved(&workshop, "openssl-kdf", &argv, false, &[]);
}

/// The results differ in each run. The program must succeed, end by its own timers and report a result for each size. It
/// moves without a pause: if a move restarted a timer of 2 s, the program would not end.
#[test]
fn openssl_speed_ends_by_its_own_timers() {
    let workshop = Workshop::new("openssl-speed");
    let lab = Lab::up("openssl-speed", &Options::default());
    let argv = ["openssl", "speed", "-elapsed", "-seconds", "2", "sha256"];
    until_moved_enough(|| {
        let run = lab.node("n1").run_as(spec_in(&workshop.subdir("moved"), &argv));
        let moves = until_it_ends(&lab, run.pid, false, usize::MAX);
        let ended = run.wait();
        assert_eq!(ended.status, ExitStatus::Code(0), "{ended:?}");
        let figures = ended
            .stdout
            .lines()
            .find(|l| l.starts_with("sha256 "))
            .unwrap_or_default();
        assert_eq!(figures.matches('k').count(), 6, "{ended:?}");
        // The lines look like "Doing sha256 for 2s on 16 size blocks: 4122938 sha256's in 2.00s".
        let took: Vec<f64> = ended
            .stderr
            .lines()
            .filter_map(|l| l.rsplit_once(" in ")?.1.strip_suffix('s')?.parse().ok())
            .collect();
        assert_eq!(took.len(), 6, "{}", ended.stderr);
        assert!(took.iter().all(|s| *s >= 1.9), "alarms came early, at {took:?}");
        moves
    });
}

#[test]
fn a_cpp_program_with_exceptions_and_threads() {
    let workshop = Workshop::new("cpp");
    let binary = workshop.compile("objects.cpp");
    same_when_moved(&workshop, "cpp", &[binary.to_str().unwrap(), "180"], false, &[]);
}

#[test]
fn a_java_virtual_machine() {
    let workshop = Workshop::new("java");
    let classes = workshop.compile("Objects.java");
    let argv = ["java", "-Xmx192m", "-cp", classes.to_str().unwrap(), "Objects", "70"];
    same_when_moved(&workshop, "java", &argv, false, &[]);
}

#[test]
fn a_go_program() {
    let workshop = Workshop::new("go");
    let binary = workshop.compile("objects.go");
    same_when_moved(&workshop, "go", &[binary.to_str().unwrap(), "35"], false, &[]);
}
