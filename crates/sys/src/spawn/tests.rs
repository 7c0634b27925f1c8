use super::*;
use std::io::Read;

fn strings(list: &[&str]) -> Vec<CString> {
    list.iter().map(|s| CString::new(*s).unwrap()).collect()
}

fn run(change: impl Fn(&mut Child<'_>), script: &str) -> (String, i32) {
    let (read, write) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).unwrap();
    let null = std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/null")
        .unwrap();
    let (argv, env) = (strings(&["sh", "-c", script]), strings(&["A=b", "PATH=/bin"]));
    let paths = candidates(c"sh", b"/nonexistent:/bin");
    let mut child = Child {
        program: Program::Paths(&paths),
        argv: &argv,
        env: &env,
        mounts: None,
        control_groups: &[],
        cwd: Some(c"/"),
        umask: Some(0o27),
        owner: None,
        stdio: Some([null.as_fd(), write.as_fd(), write.as_fd()]),
        session: true,
        controlling_tty: false,
        group: None,
        signals_blocked: false,
        oom_score_adj: Some(7),
        bounds: Bounds {
            limits: &[(libc::RLIMIT_NOFILE, 99, 100)],
            schedule: Some([0, 0, 7, 0]),
            io_priority: Some(2 << 13 | 6),
            affinity: &[1],
        },
    };
    change(&mut child);
    let started = start(&child, 0).unwrap();
    let pid = started.pid;
    started.executed().unwrap();
    drop(write);
    let mut output = String::new();
    std::fs::File::from(read).read_to_string(&mut output).unwrap();
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    let (_, status) = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::empty())
        .unwrap()
        .unwrap();
    (output, status.as_raw())
}

#[test]
fn a_limit_that_the_machine_cannot_grant_becomes_the_present_one() {
    // No `fs.nr_open` is so high.
    let limits = &[(libc::RLIMIT_NOFILE, 99, 1 << 40)];
    let (output, status) = run(|it| it.bounds.limits = limits, "ulimit -Sn; ulimit -Hn");
    let own = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    assert_eq!((output, status), (format!("99\n{}\n", own.maximum.unwrap()), 0));
}

#[test]
fn a_child_has_the_requested_properties() {
    let (output, status) = run(
        |_| {},
        "echo $A; umask; pwd; cat /proc/self/oom_score_adj; grep -E '^Sig(Blk|Ign)' /proc/self/status; \
         ls /proc/$$/fd; ulimit -n; nice; ionice; taskset -p $$ | tail -c 2; cut -d' ' -f6 /proc/$$/stat | grep -cx $$; exit 3",
    );
    assert_eq!(status, 3 << 8);
    assert_eq!(
        output.split_whitespace().collect::<Vec<_>>(),
        [
            "b",
            "0027",
            "/",
            "7",
            "SigBlk:",
            "0000000000000000",
            "SigIgn:",
            "0000000000000000",
            "0",
            "1",
            "2",
            "99",
            "7",
            "best-effort:",
            "prio",
            "6",
            "1",
            "1"
        ]
    );
}

#[test]
fn a_child_runs_as_its_owner() {
    if !rustix::process::geteuid().is_root() {
        panic!("this test needs root");
    }
    let owner = Owner {
        uid: 4321,
        gid: 1234,
        groups: &[5, 6],
    };
    let (output, _) = run(|c| c.owner = Some(owner), "id -u; id -g; id -G");
    assert_eq!(output, "4321\n1234\n1234 5 6\n");
}

#[test]
fn a_failure_names_its_step() {
    let argv = strings(&["x"]);
    let mut child = Child {
        program: Program::Paths(&[]),
        argv: &argv,
        env: &[],
        mounts: None,
        control_groups: &[],
        cwd: None,
        umask: None,
        owner: None,
        stdio: None,
        session: false,
        controlling_tty: false,
        group: None,
        signals_blocked: false,
        oom_score_adj: None,
        bounds: Bounds::default(),
    };
    let expect = |child: &Child<'_>, step: Step, errno: i32| {
        let started = start(child, 0).unwrap();
        let pid = rustix::process::Pid::from_raw(started.pid);
        let (failed, error) = started.executed().unwrap_err();
        assert_eq!((failed, error.raw_os_error()), (step, Some(errno)));
        rustix::process::waitpid(pid, rustix::process::WaitOptions::empty()).unwrap();
    };
    let paths = strings(&["/nonexistent/x", "/etc/passwd", "/bin/sh/x"]);
    child.program = Program::Paths(&paths[..1]);
    expect(&child, Step::Exec, libc::ENOENT);
    child.program = Program::Paths(&paths);
    expect(&child, Step::Exec, libc::EACCES);
    child.cwd = Some(c"/nonexistent");
    expect(&child, Step::Directory, libc::ENOENT);
    child.group = Some(1);
    expect(&child, Step::Session, libc::EPERM);
}

#[test]
fn candidates_are_those_of_execvp() {
    assert_eq!(candidates(c"a/b", b"/x"), strings(&["a/b"]));
    assert_eq!(candidates(c"b", b"/x::/y"), strings(&["/x/b", "./b", "/y/b"]));
    assert!(candidates(c"", b"/x").is_empty());
}
