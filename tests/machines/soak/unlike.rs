//! Moves between two kernels and two CPUs, of which the second has more features and more registers.
//!
//! Everything is one test, because the machines take most of its time.

use crate::site::{Hardware, Kernel, Machine, Site, UNLIKE, repository};
use std::process::Command;

/// MPX and protection keys lengthen the XSAVE area. glibc saves the registers of MPX when it binds a function.
const NEWER: Hardware = Hardware {
    cpu: "Broadwell-v4,-erms,+pku,+mpx",
    kernel: Kernel::Backport,
};
const AS_USER: &str = "setpriv --reuid 1000 --regid 1000 --clear-groups";

/// A running `programs/unlike.c`.
struct Program<'a> {
    home: &'a Machine,
    pid: String,
}

impl<'a> Program<'a> {
    /// With `LD_BIND_NOT`, the dynamic linker saves the registers in every call of the C library.
    #[track_caller]
    fn start(home: &'a Machine, words: &str, first: &str) -> Program<'a> {
        let pid = home.must(&format!(
            "LD_BIND_NOT=1 dunlin run -d --cwd / -- unlike /never slowly {words}"
        ));
        let pid = pid.trim().to_owned();
        let program = Program { home, pid };
        program.says(first);
        program
    }

    #[track_caller]
    fn says(&self, word: &str) {
        let log = format!("dunlin logs {} | grep -v ^round", self.pid);
        let said = self.home.until(&format!("{log} | grep -e '^{word}' -e '^unlike.c'"));
        assert!(!said.contains("unlike.c"), "{said}");
    }

    /// Moves it, and waits for two more rounds of its checks. Returns its mappings.
    #[track_caller]
    fn moves(&self, to: &Machine) -> String {
        let (pid, node) = (&self.pid, to.name());
        self.home.must(&format!("dunlin move {pid} {node}"));
        let rounds = format!("dunlin logs {pid} | grep -c ^round");
        let maps = format!("dunlin run --cwd / -- cat /proc/{pid}/maps");
        let enough = format!("test $({rounds}) -gt $(({} + 1))", self.home.must(&rounds).trim());
        self.home
            .until(&format!("{enough} || dunlin logs {pid} | grep ^unlike.c"));
        self.says("ready");
        to.must(&maps)
    }

    #[track_caller]
    fn signal(&self, name: &str) {
        self.home.must(&format!("dunlin kill -{name} {}", self.pid));
    }
}

/// `can-move` and `move` both refuse, with these words.
#[track_caller]
fn is_refused(asked: &Machine, pid: &str, to: &str, words: &str) {
    for verb in ["can-move", "move"] {
        let done = asked.does(&format!("dunlin {verb} {pid} {to}"));
        assert!(done.code != 0 && done.said.contains(words), "{verb}: {}", done.said);
    }
}

#[test]
fn programs_move_between_unlike_kernels_and_cpus() {
    let site = Site::installed("unlike", [UNLIKE[0], NEWER]);
    site.install_program("unlike.c");
    site.form_cluster("");
    to_the_newer_machine_and_back(&site);
    the_timers_of_valkey_go_on(&site);
    a_handler_keeps_its_vector_registers(&site);
    to_the_older_machine_only_with_hidden_features(&site);
    no_move_changes_a_profile(&site);
    a_users_program_comes_home_unless_its_clock_would_go_back(&site);
}

fn to_the_newer_machine_and_back(site: &Site) {
    let program = Program::start(&site.n1, "load", "ready");
    let verdict = site.n1.must(&format!("dunlin can-move {} n2", program.pid));
    assert!(verdict.contains("time stamp counter"), "{verdict}");
    site.n1.must("grep -q constant_tsc /proc/cpuinfo");
    site.n1
        .must("dunlin run --cwd / -- sh -c '! grep constant_tsc /proc/cpuinfo'");
    assert!(program.moves(&site.n2).contains("dunlin-vdso"));
    assert!(!program.moves(&site.n1).contains("/memfd:dunlin-"));
    program.moves(&site.n2);
    program.signal("USR1");
    program.says("loaded");
    is_refused(&site.n1, &program.pid, "n1", "libresolv");
    program.signal("KILL");
}

/// Valkey takes its time from the time stamp counter since 9.1. Debian 13 has an older one, so it comes from conda-forge.
fn the_timers_of_valkey_go_on(site: &Site) {
    let prefix = repository().join("target/tools/valkey-9.1");
    let server = prefix.join("bin/valkey-server");
    if !server.exists() {
        let mut install = Command::new("micromamba");
        install.args("create --quiet --yes --channel conda-forge valkey-server=9.1 --prefix".split(' '));
        let Ok(status) = install.arg(&prefix).status() else {
            return println!("NOT RUN, Valkey: micromamba is not installed");
        };
        assert!(status.success(), "installing Valkey: {status}");
    }
    site.both(|machine| machine.put(&server, "/usr/local/bin/valkey-server"));
    let start = "valkey-server --save '' --protected-mode no --port";
    let clock = |port: u16| {
        site.n1
            .until(&format!("redis-cli -p {port} info server | grep monotonic_clock"))
    };
    site.n1.must(&format!("{start} 7001 --daemonize yes"));
    assert!(clock(7001).contains("TSC"), "outside a nest");
    site.n1.must("redis-cli -p 7001 shutdown");

    site.n1
        .must(&format!("dunlin run -d --name valkey --cwd / -- {start} 7000"));
    assert!(clock(7000).contains("clock_gettime"), "in a nest");
    for node in ["n2", "n1"] {
        site.n1.must(&format!("dunlin move valkey {node}"));
        // Only the server's timer ends this command.
        site.n1.must("redis-cli -p 7000 blpop nothing 0.1");
    }
    site.n1.must("dunlin kill -KILL valkey");
}

fn a_handler_keeps_its_vector_registers(site: &Site) {
    let program = Program::start(&site.n1, "vectors", "held");
    is_refused(&site.n1, &program.pid, "n2", "signal handler");
    program.signal("USR1");
    program.says("ready");
    program.signal("KILL");
}

fn to_the_older_machine_only_with_hidden_features(site: &Site) {
    let program = Program::start(&site.n2, "", "ready");
    is_refused(&site.n2, &program.pid, "n1", "adx ospke");
    program.signal("KILL");
    let hide = r#"printf '[cpu]\nhide = ["rdseed", "adx", "ospke"]\n' >>/etc/dunlin/node.toml"#;
    site.n2.must(&format!("{hide} && systemctl restart dunlin"));
    site.until_both_are_up();
    let program = Program::start(&site.n2, "", "ready");
    assert!(program.moves(&site.n1).contains("dunlin-vdso"));
    assert!(!program.moves(&site.n2).contains("dunlin-vdso"));
    program.signal("KILL");
}

fn no_move_changes_a_profile(site: &Site) {
    let load = |machine: &Machine, head: &str| {
        let rules = "flags=(attach_disconnected) { file, unix, signal, ptrace, capability, deny /etc/passwd r, }";
        machine.must(&format!("echo 'profile {head} {rules}' | apparmor_parser -r"));
    };
    site.both(|machine| machine.must("cp -p /bin/sleep /usr/local/bin/nap"));
    let nap = || site.n1.must(&format!("{AS_USER} dunlin run -d --cwd / -- nap 9999"));
    let free = nap();
    site.n1.must(&format!("dunlin move {} n2", free.trim()));

    load(&site.n1, "napping /usr/local/bin/nap");
    is_refused(&site.n1, nap().trim(), "n2", "the AppArmor profile napping");
    // At home, the surrogate of an ordinary user executes the program's own file.
    for verb in ["can-move --trial", "move"] {
        let home = site.n1.does(&format!("dunlin {verb} {} n1", free.trim()));
        assert!(home.code != 0 && home.said.contains("profile napping"), "{}", home.said);
    }

    load(&site.n1, "unlike");
    let program = Program::start(&site.n1, "confine", "confined");
    is_refused(&site.n1, &program.pid, "n2", "the AppArmor profile unlike");
    program.signal("KILL");
}

fn a_users_program_comes_home_unless_its_clock_would_go_back(site: &Site) {
    let pid = site.n1.must(&format!("{AS_USER} dunlin run -d --cwd / -- sleep 9999"));
    let pid = pid.trim();
    site.n1.must(&format!("dunlin move {pid} n2"));
    site.n1.paused(|| site.n2.must("sleep 3"));
    site.until_both_are_up();
    is_refused(&site.n1, pid, "n1", "drifted apart");
    site.n2.paused(|| site.n1.must("sleep 8"));
    site.until_both_are_up();
    site.n1
        .must(&format!("dunlin can-move {pid} n1 && dunlin move {pid} n1"));
}
