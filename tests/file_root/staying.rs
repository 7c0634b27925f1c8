//! Descriptions that stay on their node for a lease or a lock.

use super::{Apart, OWN, does};
use crate::support::commands::must;
use crate::support::until;

#[test]
fn an_opener_at_home_waits_for_the_moved_holder_of_a_lease() {
    let it = Apart::new("lease-stays");
    let (mut holder, mut other) = (it.agent("holder"), it.agent("other"));
    does(
        &mut holder,
        &[
            "import fcntl, signal; told = []; signal.signal(40, lambda *_: told.append(fcntl.fcntl(file, fcntl.F_GETLEASE)))",
            "os.mknod('/srv/leased'); file = os.open('/srv/leased', os.O_RDONLY); fcntl.fcntl(file, fcntl.F_SETSIG, 40)",
        ],
    );
    for (route, has, flags, keeps) in [
        (&["n2", "n3"][..], 1, "O_RDONLY", 0),
        (&["n2"], 0, "O_WRONLY", 2),
        (&["n3", "n1"], 0, "O_WRONLY", 2),
    ] {
        does(
            &mut holder,
            &[&format!(
                "told.clear(); fcntl.fcntl(file, fcntl.F_SETSIG, 40); fcntl.fcntl(file, fcntl.F_SETLEASE, {has})"
            )],
        );
        for node in route {
            it.lab.move_process(holder.pid, node);
        }
        assert_eq!(holder.ask("told"), "[]");
        let open = format!("os.close(os.open('/srv/leased', os.{flags} | os.O_NONBLOCK))");
        assert!(other.ask(&open).starts_with("BlockingIOError"), "{route:?}");
        until("the holder is told", || holder.ask("told") != "[]");
        assert!(other.ask(&open).starts_with("BlockingIOError"), "{route:?}");
        does(&mut holder, &[&format!("fcntl.fcntl(file, fcntl.F_SETLEASE, {keeps})")]);
        until("the file opens", || other.ask(&open) == "None");
        assert_eq!(holder.ask("told"), format!("[{keeps}]"));
    }
}

#[test]
fn a_shared_lock_file_admits_nobody_in_moves_and_keeps_its_program_from_leaving_the_files() {
    let it = Apart::new("lock-stays");
    let (mut holder, path) = (it.agent("holder"), it.workshop.file("lock", ""));

    does(
        &mut holder,
        &[&format!(
            "import fcntl; os.chdir('/'); file = open({path:?}, 'w'); fcntl.flock(file, fcntl.LOCK_EX); print(os.getpid(), file=file, flush=True)"
        )],
    );
    let rival = std::fs::File::open(&path).unwrap();
    let is_free = || {
        rival
            .try_lock_shared()
            .and_then(|()| rival.unlock().map_err(std::fs::TryLockError::Error))
            .is_ok()
    };
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| ["n3", "n1", "n2", "n3", "n1"].map(|node| it.lab.move_process(holder.pid, node)));
        while !moves.is_finished() {
            assert!(!is_free());
            std::thread::sleep(std::time::Duration::from_micros(100));
        }
    });
    let refusal = format!("{:?}", it.lab.can_move_without_files(holder.pid, "n2"));
    assert!(refusal.contains("exclusive lock on a shared file system"), "{refusal}");
    assert!(!is_free());
    does(&mut holder, &["fcntl.flock(file, fcntl.LOCK_UN)"]);
    assert!(is_free());
    must(&it.lab, &["drain", "n1", "--leave-files"]);
}

#[test]
fn a_lease_that_other_nodes_would_not_break_is_refused() {
    let it = Apart::new("lease-refused");
    let [mut holder, owner] = ["holder", "owner"].map(|name| it.agent(name));
    it.at_home("mkdir data; touch file data/file");
    must(
        &it.lab,
        &["volumes", "add", &owner.pid.to_string(), &format!("{OWN}/data")],
    );
    let lease = |name| format!("with open('{name}') as file: fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)");
    does(&mut holder, &[&lease("file")]);
    it.lab.move_process(holder.pid, "n2");
    for name in ["file", "data/file"] {
        let answer = holder.ask(&lease(name));
        assert!(answer.contains("Invalid argument"), "{name}: {answer}");
    }
}
