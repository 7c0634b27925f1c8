//! Moves that send memory ahead of the freeze. Whatever the program writes meanwhile, it never sees an old page.

use crate::support::agent::Agent;
use crate::support::{Workshop, lives, spec_in};
use dunlin_lab::harness::{NotMoved, Run, request};
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{ExitStatus, MoveMode, MoveReport, MoveRequest};

/// Starts `writer.c`, which constantly writes, drops, enlarges and maps memory and compares it with a model.
fn writer(name: &str, megabytes: &str) -> (Lab, Workshop, Run) {
    let workshop = Workshop::new(name);
    let binary = workshop.compile("writer.c");
    let lab = Lab::up(name, &Options::default());
    let stop = workshop.path("stop");
    let argv = [binary.to_str().unwrap(), stop.to_str().unwrap(), megabytes];
    let run = lab.node("n1").run_as(spec_in(&workshop.subdir("cwd"), &argv));
    run.until_says("ready\n");
    (lab, workshop, run)
}

#[track_caller]
fn moves(lab: &Lab, run: &Run, to: &str, mode: MoveMode, verify: bool) -> MoveReport {
    let asked = MoveRequest {
        mode,
        verify,
        ..request(run.pid, to)
    };
    let mut reports = lab
        .move_as(asked)
        .unwrap_or_else(|e| panic!("{mode:?} to {to}: {e:#?}"));
    lives(run);
    reports.remove(0)
}

#[track_caller]
fn ends_well(workshop: &Workshop, run: Run) {
    workshop.file("stop", "");
    let ended = run.wait();
    assert_eq!(ended.status, ExitStatus::Code(0), "{} {}", ended.stdout, ended.stderr);
}

#[test]
fn pages_written_while_memory_is_sent_ahead_are_never_stale() {
    let (lab, workshop, run) = writer("ahead", "64");
    use MoveMode::{Demand, Hybrid, Precopy};
    for (to, mode) in [
        ("n2", Precopy),
        ("n3", Hybrid),
        ("n1", Precopy),
        ("n2", Demand),
        ("n1", Hybrid),
    ] {
        let report = moves(&lab, &run, to, mode, true);
        assert!(report.verified_pages.is_some_and(|n| n > 0), "{report:#?}");
        assert_eq!(report.mode, mode);
    }
    for (to, mode) in [("n2", Hybrid), ("n3", Precopy), ("n1", Hybrid)] {
        moves(&lab, &run, to, mode, false);
    }
    ends_well(&workshop, run);
}

#[test]
fn a_program_waits_for_no_page_after_a_precopy() {
    let (lab, workshop, run) = writer("ahead-all", "32");
    let report = moves(&lab, &run, "n2", MoveMode::Precopy, false);
    assert_eq!(report.pages_faulted, 0, "{report:#?}");
    ends_well(&workshop, run);
}

/// The destination's daemon dies while memory is sent there. The program keeps running at the source and can move again
/// later.
#[test]
fn a_destination_lost_while_memory_is_sent_ahead_leaves_the_program_at_the_source() {
    let (lab, workshop, run) = writer("ahead-lost", "256");
    for (mib, mode) in [(8, MoveMode::Precopy), (48, MoveMode::Hybrid)] {
        let asked = MoveRequest {
            mode,
            ..request(run.pid, "n2")
        };
        let before = lab.received_bytes("n2");
        let outcome = std::thread::scope(|scope| {
            let moving = scope.spawn(|| lab.move_as(asked));
            // Kill the daemon when some of the memory has arrived, but not all.
            lab.until_received("n2", before + (mib << 20));
            lab.signal_daemon("n2", 9);
            moving.join().unwrap()
        });
        lab.start_daemon("n2");
        assert!(matches!(outcome, Err(NotMoved::Failed(_))), "{outcome:#?}");
        lives(&run);
        moves(&lab, &run, "n3", mode, true);
        moves(&lab, &run, "n1", mode, false);
    }
    ends_well(&workshop, run);
}

/// `maps` does not show advice for a whole mapping. This one is the first in `smaps`, so the program's looks are quick.
#[test]
fn advice_of_the_last_moment_moves_along() {
    let (lab, workshop) = (
        Lab::up("late-advice", &Options::default()),
        Workshop::new("late-advice"),
    );
    let mut agent = Agent::start_detached(&lab, &workshop, "agent");
    for line in [
        "import itertools, threading; libc = ctypes.CDLL(None); at = 1 << 20; lost = []",
        "libc.mmap(at, 4096, 3, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x100000, -1, 0)",
        "smaps = os.open('/proc/self/smaps', 0); advice = {b'dd': (17, 16), b'dc': (11, 10), b'rr': (0, 1)}",
        "flags = lambda: set(os.pread(smaps, 1000, 0).split(b'VmFlags:')[1].split(b'\\n')[0].split()) & set(advice)",
        "advise = lambda names: [libc.madvise(at, 4096, how[name in names]) for name, how in advice.items()]",
        "turn = lambda names: (advise(names), time.sleep(.001), flags() == names or lost.append(names))",
        "turns = lambda: any(not turn(set(random.sample(list(advice), n % 4))) for n in itertools.count())",
        "(thread := threading.Thread(target=turns)).start()",
    ] {
        assert!(!agent.ask(line).contains("Error"), "{line}");
    }
    // Only `smaps` and `numa_maps` tell all about a process that has called mbind(2), here with MPOL_LOCAL.
    let binds = "bound = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE); \
                 libc.syscall(237, ctypes.byref(ctypes.c_char.from_buffer(bound)), 4096, 4, 0, 0, 0)";
    for (megabytes, first) in [(1, "pass"), (260, "pass"), (260, binds)] {
        assert_eq!(agent.ask(first), "done");
        agent.ask(&format!("memory = b'x' * ({megabytes} << 20)"));
        for (node, mode) in [("n2", MoveMode::Precopy), ("n1", MoveMode::Demand)] {
            let asked = MoveRequest {
                mode,
                ..request(agent.pid, node)
            };
            lab.move_as(asked).unwrap();
            assert_eq!(agent.ask("lost, thread.is_alive()"), "([], True)", "{megabytes} MiB");
        }
    }
}
