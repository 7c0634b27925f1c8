//! Trees whose processes have shared their private memory since a fork. It travels once, and stays shared.

use crate::support::agent::Agent;
use crate::support::{Workshop, spec_in};
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveMode, MoveRequest};

const MIB: u64 = 24;
const DIGEST: &str = "hashlib.sha256(data).hexdigest()";
/// The KiB of `data` that another process has, too.
const SHARED_KIB: &str = "sum(int(n) for m in re.split(r'VmFlags.* dd ', open('/proc/self/smaps').read())[:-1] \
                          for n in re.findall(r'Shared_[DC]\\w+: +(\\d+)', m)[-2:] if int(n) > 1024)";

/// A parent, its two children and a grandchild, which all have `data`. MADV_DONTDUMP marks its mapping.
fn family(lab: &Lab, workshop: &Workshop) -> [Agent; 4] {
    let mut parent = Agent::start_detached(lab, workshop, "parent");
    let make = format!(
        "import re; data = mmap.mmap(-1, {MIB} << 20, mmap.MAP_PRIVATE); data.madvise(mmap.MADV_DONTDUMP); \
         data.madvise(mmap.MADV_NOHUGEPAGE); data[:] = os.urandom(len(data))"
    );
    assert_eq!(parent.ask(&make), "done");
    let (one, mut two) = (parent.fork("one"), parent.fork("two"));
    let three = two.fork("three");
    [parent, one, two, three]
}

#[test]
fn forked_memory_is_sent_once_and_stays_shared() {
    let (lab, workshop) = (Lab::up("forks", &Options::default()), Workshop::new("forks"));
    let mut all = family(&lab, &workshop);
    all[0].ask("data[0:4] = b'mine'");
    // A worker that has dropped a secret.
    all[1].ask("data.madvise(mmap.MADV_DONTNEED, 1 << 20, 1 << 20)");
    all[2].ask("data[8192:8196] = b'ours'");
    all[3].ask("data.resize(len(data) - (2 << 20))");
    let state = |all: &mut [Agent; 4], what: &str| all.each_mut().map(|one| one.ask(what));
    let (digests, shared) = (state(&mut all, DIGEST), state(&mut all, SHARED_KIB));
    assert!(
        shared.iter().all(|kib| kib.parse::<u64>().unwrap() >= (MIB - 2) << 10),
        "{shared:?}"
    );
    state(&mut all, "began = time.time() - time.monotonic()");
    let pid = all[0].pid.to_string();
    // On n2, the processes have the files of another node. On n1 they have surrogates.
    for to in ["n2", "n1", "n3"] {
        let asked = MoveRequest {
            tree: true,
            is_auto: true,
            ..request(all[0].pid, to)
        };
        let reports = lab.move_as(asked).unwrap();
        assert_eq!(state(&mut all, SHARED_KIB), shared, "on {to}: {reports:#?}");
        assert_eq!(state(&mut all, DIGEST), digests, "on {to}");
        assert_eq!(
            state(&mut all, "abs(time.time() - time.monotonic() - began) < 30"),
            ["True"; 4]
        );
        let fetched: u64 = reports.iter().map(|it| it.pages_faulted + it.pages_pushed).sum();
        assert!(fetched < MIB << 8, "on {to}: {reports:#?}");
    }
    // It is ordinary private memory, in one mapping.
    assert_eq!(
        all[2].ask("data.resize(2 * len(data)) or data.madvise(mmap.MADV_DONTNEED) or data[0]"),
        "0"
    );
    all[3].ask("data[0:4] = b'last'");
    // No fork may replace a surrogate whose end a program would see.
    let mut watcher = Agent::start_detached(&lab, &workshop, "watcher");
    assert_eq!(
        watcher.ask(&format!("import select; fd = os.pidfd_open({})", all[3].pid)),
        "done"
    );
    assert!(
        lab.dunlin(&["move", &pid, "n1", "--tree", "--mode", "hybrid"])
            .status
            .success()
    );
    assert_eq!(state(&mut all, DIGEST)[..2], digests[..2]);
    assert_eq!(watcher.ask("select.select([fd], [], [], 0)[0]"), "[]");
}

#[test]
fn a_program_at_home_finds_every_process_of_a_tree_that_returns() {
    let (lab, workshop) = (Lab::up("forks-kill", &Options::default()), Workshop::new("forks-kill"));
    let all = family(&lab, &workshop);
    let mut watcher = Agent::start_detached(&lab, &workshop, "watcher");
    let pids = all.each_ref().map(|it| it.pid.0);
    // The first ESRCH ends the thread.
    let watch = format!(
        "import itertools, threading; \
         prober = threading.Thread(target=lambda: any(os.kill(p, 0) for p in itertools.cycle({pids:?})), daemon=True); \
         prober.start()"
    );
    assert_eq!(watcher.ask(&watch), "done");
    for to in ["n2", "n1"] {
        let done = lab.dunlin(&["move", &pids[0].to_string(), to, "--tree", "--mode", "hybrid"]);
        assert!(done.status.success(), "{done:?}");
        assert_eq!(watcher.ask("prober.is_alive()"), "True", "on {to}");
    }
}

#[test]
fn the_workers_of_a_user_keep_their_size_at_home_and_in_a_drain() {
    const OWN_KIB: &str = "int(open('/proc/self/smaps_rollup').read().split('Pss_Anon:')[1].split()[0])";
    let (lab, workshop) = (Lab::up("forks-size", &Options::default()), Workshop::new("forks-size"));
    let mut parent = Agent::start_detached(&lab, &workshop, "parent");
    let dir = workshop.path("");
    for step in [
        &format!("import ctypes; os.chdir({dir:?}); os.system('chmod -R a+rwX .'); os.umask(0)"),
        "os.setgid(65534); os.setuid(65534); ctypes.CDLL(None).prctl(4, 1)",
    ] {
        assert_eq!(parent.ask(step), "done");
    }
    // Its surrogate is below one that the return replaces.
    let mut away = parent.fork("away");
    lab.move_as(request(away.pid, "n3")).unwrap();
    for step in [
        "file = open('zeros', 'w+b'); file.truncate(8 << 20); data = mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE)",
        "data[:] = os.urandom(len(data)); model = os.urandom(16 << 20)",
    ] {
        assert_eq!(parent.ask(step), "done");
    }
    let mut all = [parent.fork("one"), parent.fork("two"), parent];
    all[0].ask("data.madvise(mmap.MADV_DONTNEED, 0, 8192)");
    all[2].ask("data[-4:] = b'mine'");
    let digests = all.each_mut().map(|one| one.ask(DIGEST));
    let size = |all: &mut [Agent]| -> u64 { all.iter_mut().map(|it| it.ask(OWN_KIB).parse::<u64>().unwrap()).sum() };
    let (before, pid) = (size(&mut all), all[2].pid.to_string());
    let to = |node| vec!["move", &pid, node, "--tree", "--wait", "drained"];
    for command in [to("n2"), to("n1"), to("n2"), vec!["drain", "n2"]] {
        let done = lab.dunlin(&command);
        assert!(done.status.success(), "{done:?}");
        let after = size(&mut all);
        assert!(after * 100 <= before * 115, "{command:?}: from {before} to {after} KiB");
        assert_eq!(all.each_mut().map(|one| one.ask(DIGEST)), digests, "{command:?}");
    }
    away.send("os._exit(7)");
    assert_eq!(all[2].ask(&format!("os.waitpid({}, 0)[1] >> 8", away.pid)), "7");
}

#[test]
fn processes_may_change_their_forked_memory_while_it_travels() {
    let (lab, workshop) = (Lab::up("forks-busy", &Options::default()), Workshop::new("forks-busy"));
    let program = workshop.compile("forks.c");
    let run = lab
        .node("n1")
        .run_as(spec_in(&workshop.path(""), &[program.to_str().unwrap()]));
    run.until_says("ready\n");
    for (to, mode, verify) in [
        ("n2", MoveMode::Hybrid, true),
        ("n3", MoveMode::Precopy, false),
        ("n2", MoveMode::Hybrid, false),
        ("n1", MoveMode::Hybrid, true),
        ("n3", MoveMode::Demand, true),
    ] {
        lab.move_as(MoveRequest {
            tree: true,
            mode,
            verify,
            ..request(run.pid, to)
        })
        .unwrap();
    }
    workshop.file("stop", "");
    let ended = run.wait();
    assert_eq!(ended.status, ExitStatus::Code(0), "{} {}", ended.stdout, ended.stderr);
}
