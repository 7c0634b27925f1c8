//! Sandboxes of bubblewrap and unshare(1), which show the files of their node. The agent is the sandboxed program.

use crate::file_root::{Apart, OWN, does, needs_files};
use crate::support::agent::Agent;
use crate::support::commands::{must, start};
use crate::support::fuse::kill_in_moves;
use crate::support::{program, until};
use std::os::unix::fs::PermissionsExt;

pub const USER: &str = "setpriv --reuid=1234 --regid=1234 --clear-groups";
pub const NARROW: &str = "bwrap --unshare-all --die-with-parent --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 \
    --proc /proc --dev /dev --tmpfs /tmp --bind $W $W";
pub const MOUNTS: &str = "--bind $O $O --ro-bind $O/fixed $O/fixed --tmpfs $O/dir/secret";
const STATE: &str = "os.getpid(), os.getresuid(), os.getcwd(), [it[1] for it in socket.if_nameindex()], \
    [it for it in open('/proc/self/status') if it.startswith(('Cap', 'NoNew', 'Seccomp'))]";

/// The agent has the PID of the run. `$O` is a directory of n1, and `$W` the workshop.
pub fn enclosed(name: &str, flags: &[&str], sandbox: &str) -> (Apart, Agent) {
    let it = Apart::new(name);
    it.at_home("mkdir -p fixed dir/secret; echo text >fixed/file; touch dir/secret/key password; chown -R 1234:1234 .");
    let script = it
        .workshop
        .file("agent.py", &std::fs::read_to_string(program("agent.py")).unwrap());
    std::fs::set_permissions(it.workshop.file("agent.answers", ""), PermissionsExt::from_mode(0o666)).unwrap();
    let line = format!(
        "O={OWN} W={:?}; cd $O; exec {sandbox} /usr/bin/python3 {script:?} $W agent",
        it.workshop.path("")
    );
    let mut agent = Agent::attach(&it.workshop, "agent", start(&it.lab, "n1", flags, &line));
    does(&mut agent, &["import fcntl; libc = ctypes.CDLL(None)"]);
    (it, agent)
}

#[track_caller]
fn gains_nothing(agent: &mut Agent, when: &str) {
    for attempt in [
        "open('fixed/file', 'a')",
        "open(f'/proc/self/fd/{file}', 'a')",
        "os.open('new', os.O_CREAT, dir_fd=fixed)",
        "os.open('../dir/secret/key', 0, dir_fd=fixed)",
        "libc.umount2(b'dir/secret', 2), open('dir/secret/key')",
        "libc.mount(None, b'fixed', None, 0x1026, None), open('fixed/file', 'a')",
        "os.mknod('disk', 0o60600, 0x800)",
    ] {
        let answer = agent.ask(attempt);
        assert!(answer.contains("Error: [Errno"), "{when}: {attempt}: {answer}");
    }
}

pub const OPEN: &str = "file, fixed = os.open('fixed/file', 0), os.open('fixed', 0)";

/// `also` runs after each move.
fn goes_round(it: &Apart, agent: &mut Agent, also: impl Fn(&mut Agent)) {
    does(
        agent,
        &[
            OPEN,
            "log, lock = open('log', 'w', 1), os.open('lock', os.O_CREAT | os.O_WRONLY); fcntl.flock(lock, fcntl.LOCK_EX)",
        ],
    );
    let (before, mut lines) = (agent.ask(STATE), String::new());
    assert!(before.starts_with('('), "{before}");
    for node in ["n2", "n3", "n1", "n3", "n2", "n1"] {
        must(&it.lab, &["move", &agent.pid.to_string(), node]);
        assert_eq!(agent.ask(STATE), before, "{node}");
        also(agent);
        gains_nothing(agent, node);
        does(
            agent,
            &[&format!(
                "print('{node}', file=log); open('named', 'w').write('{node}')"
            )],
        );
        lines += &format!("{node}\n");
        assert_eq!(
            it.at_home("cat log named; ! flock -n lock echo free"),
            lines.clone() + node
        );
    }
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    let members = || Vec::from_iter(it.lab.ps().into_iter().filter(|row| row.command.ends_with(" agent")));
    assert!(members().iter().all(|row| needs_files(&it.lab, row.pid)));
    agent.send("os._exit(7)");
    assert_eq!(it.lab.dunlin(&["wait", &agent.pid.to_string()]).status.code(), Some(7));
    until("all have ended", || members().is_empty());
}

#[test]
fn bubblewrap_of_a_user_stays_closed() {
    let (it, mut agent) = enclosed(
        "bwrap-user",
        &[],
        &format!("{USER} {NARROW} --unshare-user --disable-userns {MOUNTS}"),
    );
    let mut server = it.agent("server");
    does(
        &mut server,
        &["s = socket.create_server('socket', family=socket.AF_UNIX); os.chmod('socket', 0o666)"],
    );
    goes_round(&it, &mut agent, |agent| {
        assert_eq!(
            agent.ask("libc.unshare(0x10000000), os.path.exists('/etc')"),
            "(-1, False)"
        );
        does(agent, &["socket.socket(socket.AF_UNIX).connect('socket')"]);
    });
}

#[test]
fn bubblewrap_of_root_shows_the_whole_node_read_only() {
    let line = format!(
        "bwrap --unshare-pid --cap-drop ALL --cap-add CAP_DAC_OVERRIDE --ro-bind / / --proc /proc --bind $W $W {MOUNTS}"
    );
    let (it, mut agent) = enclosed("bwrap-root", &[], &line);
    goes_round(&it, &mut agent, |agent| {
        for path in ["/etc/hosts", "/new", "/dev/shm/new"] {
            assert!(
                agent.ask(&format!("open('{path}', 'a')")).contains("Read-only"),
                "{path}"
            );
        }
    });
}

#[test]
fn root_of_a_user_namespace_mounts_and_cannot_undo_what_it_was_given() {
    let line = format!(
        "unshare -m sh -c 'mount -o bind,ro fixed fixed; mount -t tmpfs x dir/secret; exec \"$@\"' - {USER} unshare -UrnuipfCT --mount-proc"
    );
    let (it, mut agent) = enclosed("unshare-all", &[], &line);
    it.at_home("touch roots; chmod 600 roots");
    let mount = "libc.mount(b'x', b'/srv', b'tmpfs', 0, None); os.mkdir('/srv/bound'); libc.mount(b'fixed', b'/srv/bound', None, 0x1000, None)";
    does(&mut agent, &[mount]);
    goes_round(&it, &mut agent, |agent| {
        does(
            agent,
            &[
                "os.chmod('dir', 0); os.close(os.open('dir/new', os.O_CREAT, 0)); open('dir/new', 'w').close(); os.rename('dir/new', 'dir/old'); os.unlink('dir/old'); os.chmod('dir', 0o755)",
                "assert os.listdir('/srv/bound') == ['file'] and libc.mount(None, b'/srv/bound', None, 0x1026, None) == -1",
                "assert libc.umount(b'/srv/bound') == libc.umount(b'/srv') == 0; socket.sethostname('mine')",
                "assert all(libc.mount(b'x', b'/srv', kind, 0, None) == libc.umount(b'/srv') == 0 for kind in (b'proc', b'cgroup2'))",
                "assert all(libc.setns(it.fileno(), 0) == 0 for it in (open(f'/proc/self/ns/{kind}') for kind in ('pid', 'cgroup', 'time')))",
                mount,
            ],
        );
        for attempt in ["open('roots')", "os.chmod('roots', 0o666)", "os.mkdir('/var/new')"] {
            assert!(agent.ask(attempt).contains("PermissionError"), "{attempt}");
        }
    });
}

#[test]
fn a_new_watch_of_a_sandbox_sees_the_changes_of_its_first_node() {
    let (it, mut agent) = enclosed("bwrap-watch", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    must(&it.lab, &["move", &agent.pid.to_string(), "n2"]);
    does(
        &mut agent,
        &["n = libc.inotify_init(); assert libc.inotify_add_watch(n, b'.', 0x100) == 1"],
    );
    for node in ["n3", "n1", "n2"] {
        it.at_home(&format!("touch {node}"));
        assert_eq!(agent.ask("os.read(n, 99)[16:18]"), format!("b'{node}'"));
        must(&it.lab, &["move", &agent.pid.to_string(), node]);
    }
}

#[test]
fn a_sandbox_leaves_a_drained_node_if_it_writes_only_to_volumes() {
    let (it, mut agent) = enclosed("bwrap-drain", &["--volume", OWN], &format!("{USER} {NARROW} {MOUNTS}"));
    does(&mut agent, &[OPEN, "open('named', 'w').write('kept')"]);
    let other = start(
        &it.lab,
        "n1",
        &[],
        "exec bwrap --die-with-parent --ro-bind / / --bind /srv /srv sleep 1000",
    );
    until("it is refused", || {
        format!(
            "{:?}",
            it.lab
                .dunlin(&["can-move", "--tree", "--leave-files", &other.to_string()])
        )
        .contains("/srv: it is writable")
    });
    must(&it.lab, &["stop", &other.to_string()]);
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    assert_eq!(
        agent.ask("open('named').read(), subprocess.call('/usr/bin/true')"),
        "('kept', 0)"
    );
    gains_nothing(&mut agent, "drained");
}

#[test]
fn a_sandbox_survives_killed_daemons() {
    let (it, mut agent) = enclosed("bwrap-kills", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    does(&mut agent, &[OPEN]);
    for of_source in [true, false] {
        kill_in_moves(&it.lab, agent.pid, of_source, 409, |when, make_move| {
            make_move();
            gains_nothing(&mut agent, when);
        });
    }
}

#[test]
fn a_sandbox_without_a_keeper_moves_while_it_forks_all_the_time() {
    forks_all_the_time("unshare-forks", "unshare -Urpf --mount-proc");
}

#[test]
fn bubblewrap_moves_while_it_forks_all_the_time() {
    forks_all_the_time("bwrap-forks", &format!("{NARROW} --symlink usr/bin /bin {MOUNTS}"));
}

/// The first attempts at each move are aborted.
fn forks_all_the_time(name: &str, sandbox: &str) {
    let (it, mut agent) = enclosed(name, &[], &format!("{USER} {sandbox}"));
    does(
        &mut agent,
        &[
            "import zlib; data = os.urandom(32 << 20)",
            "loop = subprocess.Popen('n=0; until test -e end; do sleep .1 & sleep .02; n=$(expr $n + 1); echo $n >>count; done; seq $n | cmp - count', shell=True)",
        ],
    );
    let sum = agent.ask("zlib.crc32(data)");
    for node in ["n2", "n1"] {
        must(&it.lab, &["move", &agent.pid.to_string(), node]);
    }
    it.at_home("touch end");
    assert_eq!(agent.ask("zlib.crc32(data), loop.wait()"), format!("({sum}, 0)"));
}

/// Each turn checks what the last one has left, and changes all of it. No file is open for long but `count`.
const TMPFS_WRITER: &str = "
import concurrent.futures
count, n, goes_on = os.open('/tmp/count', os.O_CREAT | os.O_RDWR), 0, True
os.write(count, bytes(16))
mapped = mmap.mmap(count, 16)
def turns():
    global n
    while goes_on:
        n += 1
        text, mode = b'%8d' % n, 0o600 + n % 64
        os.pwrite(count, text, 0); mapped[8:] = text; os.ftruncate(count, 16 + n % 7); os.chmod(count, mode)
        os.mkdir(f'/tmp/{n}'); os.symlink(text, '/tmp/link'); os.mknod(f'/tmp/{n}/file')
        changed = os.stat(count).st_mtime_ns
        time.sleep(.001)
        now = os.stat('/tmp/count')
        assert (now.st_mtime_ns, now.st_mode & 0o777) == (changed, mode), now
        assert os.pread(count, 99, 0) == text * 2 + bytes(n % 7) and mapped[:8] == os.readlink(b'/tmp/link') == text
        os.unlink('/tmp/link'); os.unlink(f'/tmp/{n}/file'); os.rmdir(f'/tmp/{n}')
names = set(os.listdir('/tmp'))
writer = concurrent.futures.ThreadPoolExecutor().submit(turns)";

#[test]
fn a_sandbox_moves_while_it_writes_to_its_tmpfs() {
    let (it, mut agent) = enclosed("bwrap-tmpfs", &[], &format!("{USER} {NARROW} {MOUNTS}"));
    does(&mut agent, &[&format!("exec({TMPFS_WRITER:?})")]);
    let pid = agent.pid.to_string();
    let mut outsider = it.agent("outsider");
    does(
        &mut outsider,
        &["import glob; f = open(glob.glob('/proc/[0-9]*/root/tmp/count')[0])"],
    );
    super::has(
        super::said(&it.lab.dunlin(&["move", &pid, "n2"]), 4),
        "uses the file too",
    );
    does(&mut outsider, &["f.close()"]);
    for node in ["n2", "n3", "n1"] {
        must(&it.lab, &["move", &pid, node]);
    }
    does(&mut agent, &["goes_on = False"]);
    assert_eq!(
        agent.ask("writer.result(), n > 0, set(os.listdir('/tmp')) ^ names"),
        "(None, True, set())"
    );
}
