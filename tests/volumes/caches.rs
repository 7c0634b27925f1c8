//! The owner of a volume caches while other nodes only look, and sees each change at once.

use super::{DATA, agent, shell};
use crate::file_root::does;
use crate::support::agent::Agent;
use crate::support::commands::must;
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

/// Teaches an agent `is_cached(look)`: whether most of a hundred calls need no request, for which it would have to switch.
const IS_CACHED: [&str; 2] = [
    "import resource; switches = lambda: sum(resource.getrusage(resource.RUSAGE_THREAD)[-2:])",
    "def is_cached(look): before = switches(); [look() for _ in range(100)]; return switches() - before < 30",
];

#[test]
fn the_owner_caches_until_a_change() {
    let (lab, workshop) = (
        Lab::up("volume-cache", &Options::default()),
        Workshop::new("volume-cache"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    // That keeps the volume on the view.
    shell(&lab, "n1", &format!("mkdir -p {DATA}/lost+found/file"));
    let mut owner = agent(&lab, "n1", &workshop, &[DATA]);
    let (mut other, _run) = Agent::start_on(&lab, "n3", &workshop, "other");
    shell(
        &lab,
        "n1",
        &format!("cd {DATA}; mkdir below; touch below/file mode; printf '\\177ELFold' >program"),
    );
    for one in [&mut owner, &mut other] {
        does(
            one,
            &[
                &format!("DATA = '{DATA}/'"),
                "def patch(text): file = open(DATA + 'program', 'r+b', 0); file.seek(4); file.write(text); os.utime(file.fileno(), (0, 0))",
            ],
        );
    }
    does(&mut owner, &IS_CACHED);
    does(&mut owner, &["patch(b'old')"]);
    does(
        &mut other,
        &[
            "def peek(): os.stat(DATA + 'mode'); os.close(os.open(DATA + 'mode', os.O_RDONLY)); time.sleep(0.05)",
            "import threading; peek(); threading.Thread(target=lambda: list(iter(peek, 0)), daemon=True).start()",
        ],
    );
    let read = "os.pread(program.fileno(), 9, 4)";
    for (look, is_own, change, after) in [
        (
            "os.path.exists(DATA + 'below/file')",
            false,
            "os.unlink(DATA + 'below/file')",
            "False",
        ),
        (
            "os.path.exists(DATA + 'below/new')",
            false,
            "os.mkdir(DATA + 'below/new')",
            "True",
        ),
        (
            "os.stat(DATA + 'mode').st_mode & 0o777",
            false,
            "os.chmod(DATA + 'mode', 7)",
            "7",
        ),
        (read, false, "patch(b'new')", "b'new'"),
        (read, true, "patch(b'own')", "b'own'"),
    ] {
        until(&format!("{look} is cached"), || {
            does(&mut owner, &["program = open(DATA + 'program')"]);
            owner.ask(&format!("is_cached(lambda: {look})")) == "True"
        });
        does(if is_own { &mut owner } else { &mut other }, &[change]);
        assert_eq!(owner.ask(look), after, "{change}");
    }
}

#[test]
fn nothing_is_cached_while_a_program_writes_past_the_server() {
    let (lab, workshop) = (
        Lab::up("volume-past", &Options::default()),
        Workshop::new("volume-past"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut program = agent(&lab, "n1", &workshop, &[]);
    does(&mut program, &IS_CACHED);
    does(
        &mut program,
        &[&format!(
            "os.mkdir('{DATA}'); log = open('{DATA}/log', 'wb', 0); size = lambda: os.stat(log.name).st_size"
        )],
    );
    must(&lab, &["volumes", "add", &program.pid.to_string(), DATA]);
    assert_eq!(
        program.ask("all(log.write(b'x') and size() == log.tell() and not time.sleep(0.01) for _ in range(70))"),
        "True"
    );
    does(&mut program, &["log.close()"]);
    until("it is cached", || program.ask("is_cached(size)") == "True");
}
