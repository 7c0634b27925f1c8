//! Nodes lose their power, and daemons are killed, while a volume changes its owner.

use super::{DATA, agent, listed, shell, sleeper, until_on};
use crate::file_root::does;
use crate::support::commands::{events, must, start};
use crate::support::disks::Disks;
use crate::support::{Workshop, until};
use dunlin_lab::{Lab, Options};

const SIGKILL: i32 = 9;
const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;
/// The link takes a third of a second for it.
const BALLAST: u64 = 4 << 20;

/// A thread that appends numbered records, and counts those that fsync(2) has confirmed. It tries again after an error.
const WRITER: &str = r#"exec('''
import threading
confirmed, record = 0, lambda number: b"%4096d" % number
def write():
    global confirmed
    while True:
        try:
            with open("/disk/data/ledger", "r+b", 0) as ledger:
                while True:
                    os.pwrite(ledger.fileno(), record(confirmed), 4096 * confirmed)
                    os.fsync(ledger.fileno())
                    confirmed += 1
                    time.sleep(0.02)
        except OSError:
            time.sleep(0.02)
def lost():
    goal = confirmed + 2
    while confirmed < goal:
        time.sleep(0.01)
    with open("/disk/data/ledger", "rb") as ledger:
        return [number for number in range(goal) if ledger.read(4096) != record(number)]
threading.Thread(target=write, daemon=True).start()
''')"#;

/// A step of a handover. A test that is slow meets a later one, where the same must hold.
#[derive(Debug, Clone, Copy, PartialEq)]
enum When {
    Copying,
    /// The copy is whole, and the owner has not asked for the vote.
    Offered,
    Arrived,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    OwnerOff,
    ReceiverOff,
    DaemonsKilled,
}

/// Has a handover between n1 and n2 for each fault, while a program on n3 writes. From the second on, the volume has so many
/// entries that they are put in place before the vote.
fn nothing_is_lost(name: &str, faults: &[(When, Fault)]) {
    let options = Options {
        rate_bits: Some(100_000_000),
        ..Options::default()
    };
    let (lab, workshop) = (Lab::up(name, &options), Workshop::new(name));
    let mut disks = Disks::new(&lab, [64; 3]);
    must(
        &lab,
        &["--node", "n1", "run", "--cwd", "/", "--volume", DATA, "--", "true"],
    );
    shell(&lab, "n1", &format!("cd {DATA}; touch ledger; sync ledger ."));
    let mut writer = agent(&lab, "n3", &workshop, &[]);
    does(&mut writer, &[&WRITER.replace('\n', "\\n")]);
    for &(when, fault) in faults {
        println!("{fault:?} when {when:?}");
        let (from, to) = if listed(&lab)["node"] == "n1" {
            ("n1", "n2")
        } else {
            ("n2", "n1")
        };
        let fills = format!("cd {DATA}; head -c {BALLAST} /dev/urandom >ballast; sync ballast .; cksum ballast");
        let (sum, received) = (shell(&lab, from, &fills), lab.received_bytes(to));
        let pid = sleeper(&lab, to);
        lab.until_received(to, received + BALLAST / 4);
        match when {
            When::Copying => {}
            When::Offered => {
                lab.signal_daemon(from, SIGSTOP);
                let state = disks.path(to, DATA).join(".dunlin-volume/state");
                until("the copy is whole", || {
                    !std::fs::read_to_string(&state).unwrap().contains("old")
                });
            }
            When::Arrived => until_on(&lab, to),
        }
        match fault {
            Fault::OwnerOff => {
                disks.cut_power(from);
                disks.restore_power(from);
            }
            Fault::ReceiverOff => {
                disks.cut_power(to);
                lab.signal_daemon(from, SIGCONT);
                disks.restore_power(to);
            }
            Fault::DaemonsKilled => {
                [from, to].into_iter().for_each(|node| lab.signal_daemon(node, SIGKILL));
                lab.start_daemons(&[from, to]);
            }
        }
        until("all is well", || {
            lab.dunlin(&["--node", "n3", "status"]).status.success()
        });
        if !matches!(fault, Fault::ReceiverOff) {
            until_on(&lab, to);
            must(&lab, &["stop", &pid.to_string()]);
        }
        assert_eq!(writer.ask("lost()"), "[]");
        let has_files = |node: &&str| disks.path(node, DATA).join("ledger").exists();
        until("only the owner has the files", || {
            Vec::from_iter(["n1", "n2", "n3"].into_iter().filter(has_files)) == [listed(&lab)["node"].as_str().unwrap()]
        });
        for node in [from, to] {
            assert_eq!(shell(&lab, node, &format!("cd {DATA}; cksum ballast")), sum, "{node}");
        }
        shell(&lab, "n3", &format!("cd {DATA}; touch $(seq 130); sync ."));
    }
}

#[test]
fn a_power_cut_of_the_owner_loses_nothing_that_was_synced() {
    let faults = [When::Copying, When::Offered].map(|when| (when, Fault::OwnerOff));
    nothing_is_lost("volume-owner", &faults);
}

#[test]
fn a_power_cut_of_the_receiver_loses_nothing_that_was_synced() {
    let faults = [When::Copying, When::Offered, When::Arrived].map(|when| (when, Fault::ReceiverOff));
    nothing_is_lost("volume-receiver", &faults);
}

#[test]
fn a_handover_outlives_both_daemons() {
    let faults = [When::Copying, When::Offered].map(|when| (when, Fault::DaemonsKilled));
    nothing_is_lost("volume-daemons", &faults);
}

#[test]
fn a_service_waits_for_the_disk_of_its_volume() {
    let lab = Lab::up("volume-service", &Options::default());
    let mut disks = Disks::new(&lab, [32; 3]);
    let script = "echo started >>starts; sync starts .; cat starts; exec sleep 1000";
    let flags = ["--name", "kept", "--restart", "always", "--volume", DATA, "--cwd", DATA];
    start(&lab, "n1", &flags, script);
    let has_started = |times| lab.dunlin(&["--node", "n3", "logs", "kept"]).stdout == b"started\n".repeat(times);
    until("the first start", || has_started(1));

    disks.cut_power("n1");
    must(&lab, &["lab", "on", "n1"]);
    until("the missing disk is named", || {
        listed(&lab)["faults"].to_string().contains("mount their disk")
    });
    for node in ["n1", "n2"] {
        let listing = lab.node(node).run(&["ls", DATA]).wait();
        assert!(listing.stderr.contains("Input/output error"), "{node}: {listing:?}");
    }

    disks.cut_power("n1");
    disks.restore_power("n1");
    until("the second start", || has_started(2));
}

#[test]
fn a_service_starts_anew_after_a_reboot_of_the_node_with_its_files() {
    let lab = Lab::up("volume-outlived", &Options::default());
    let mut disks = Disks::new(&lab, [32; 3]);
    // It keeps the volume on n1.
    sleeper(&lab, "n1");
    until_on(&lab, "n1");
    let service = |name: &str, node: &str, more: &[&str]| {
        let flags = [&["--name", name, "--restart", "always", "--cwd", "/"], more].concat();
        start(&lab, node, &flags, "exec sleep 1000")
    };
    let by_volume = service("by-volume", "n2", &["--volume", DATA]);
    let by_root = service("by-root", "n1", &[]);
    lab.move_process(by_root, "n3");
    let spared = [service("apart", "n2", &[]), sleeper(&lab, "n2")];

    disks.cut_power("n1");
    disks.restore_power("n1");
    lab.until("both run anew", |rows| {
        let named = |name| rows.iter().find(|row| row.name.as_deref() == Some(name));
        named("by-volume").is_some_and(|row| row.pid != by_volume)
            && named("by-root").is_some_and(|row| row.pid != by_root && row.node == "n3")
    });
    let killed = events(&lab, "killed");
    assert!(
        killed.len() == 2 && killed.iter().all(|it| it.ends_with("its files were on n1")),
        "{killed:?}"
    );
    let rows = lab.ps();
    assert!(
        spared.iter().all(|pid| rows.iter().any(|row| row.pid == *pid)),
        "{rows:?}"
    );
}
