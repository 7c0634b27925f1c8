//! Two emulated machines and a third host on one Ethernet link.
//!
//! ```text
//!  n1 10.99.0.1 ──┐
//!  n2 10.99.0.2 ──┼── bridge ── host 10.99.0.254: default route, NFS server, clients
//! ```
//!
//! `DUNLIN_MACHINES` names the directory of `scripts/machine-image`. `DUNLIN_MACHINES_HOLD` keeps a site up after its
//! test, see [`hold`].

#![allow(dead_code, unused_imports, reason = "a scenario uses a part of it")]

mod capture;
mod hold;
mod host;
mod image;
mod machine;

pub use capture::Capture;
pub use host::Host;
pub use image::{ALIKE, Hardware, Kernel, UNLIKE, directory as images};
pub use machine::Machine;

use crate::support::Workshop;
use dunlin_lab::harness::binary_under_test;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long a command or a boot may take. Only one that hangs takes longer.
const PATIENCE: Duration = Duration::from_secs(400);
/// How many sites a real machine runs at a time.
const PLACES: usize = 2;
/// The least difference between the uptimes of the machines, in seconds.
const UPTIMES_APART: f64 = 2.0;

/// The result of a script.
#[derive(Debug)]
pub struct Done {
    /// Its exit code.
    pub code: i32,
    /// Everything that it wrote to standard output and standard error.
    pub said: String,
}

/// Everything ends when this is dropped, or when the test is killed.
pub struct Site {
    pub n1: Machine,
    pub n2: Machine,
    /// See [`Site::add_third`].
    pub n3: Option<Machine>,
    pub host: Host,
    pub workshop: Workshop,
    _place: File,
}

impl Site {
    /// Two running machines. Each has the package of the binary under test as `/root/dunlin.deb`, not installed.
    pub fn new(name: &str, hardware: [Hardware; 2]) -> Site {
        let place = place();
        let workshop = Workshop::new(name);
        let host = Host::start(&workshop);
        let [n1, n2] = at_once([1, 2], |number| {
            Machine::resume(&host, &workshop, number, hardware[number - 1])
        });
        let site = Site {
            n1,
            n2,
            n3: None,
            host,
            workshop,
            _place: place,
        };
        site.part_uptimes();
        let package = site.package(&binary_under_test());
        site.both(|machine| machine.put(&package, "/root/dunlin.deb"));
        site
    }

    /// Two machines that have the package installed and NFS mounted at `/srv`. They are no nodes yet.
    pub fn installed(name: &str, hardware: [Hardware; 2]) -> Site {
        let site = Site::new(name, hardware);
        site.both(|machine| {
            machine.must("dpkg -i dunlin.deb");
            machine.mount_nfs("/srv");
        });
        site
    }

    /// Adds the machine n3, with the package. Methods that speak of both machines leave it out.
    pub fn add_third(&mut self, hardware: Hardware) {
        let machine = Machine::resume(&self.host, &self.workshop, 3, hardware);
        machine.put(&self.workshop.path("package/dunlin.deb"), "/root/dunlin.deb");
        self.n3 = Some(machine);
    }

    /// All machines, n1 first.
    pub fn machines(&self) -> Vec<&Machine> {
        [&self.n1, &self.n2].into_iter().chain(&self.n3).collect()
    }

    /// Boots a machine that is off.
    pub fn power_on(&mut self, name: &str, hardware: Hardware) {
        let mut all = [&mut self.n1, &mut self.n2].into_iter().chain(&mut self.n3);
        let machine = all
            .find(|machine| machine.name() == name)
            .expect("a machine of that name");
        machine.power_on(&self.host, hardware);
    }

    /// Makes a cluster of the nodes n1 and n2. `options` are those of `dunlin cluster init`.
    pub fn form_cluster(&self, options: &str) {
        self.n1.must(&format!("dunlin cluster init {options}"));
        let join = self.n1.until("dunlin cluster token 2>/dev/null");
        self.n2.must(join.trim());
        self.until_both_are_up();
    }

    /// The scripts for n1 and n2 that join them by a WireGuard of their own: the device wg0, at 10.98.0.N.
    pub fn plain_wireguard(&self) -> [String; 2] {
        let keys = self.both(|machine| machine.must("umask 077; wg genkey | tee key | wg pubkey"));
        [(1, 2), (2, 1)].map(|(own, other): (usize, usize)| {
            let key = keys[other - 1].trim();
            format!(
                "ip link add wg0 type wireguard && ip address add 10.98.0.{own}/24 dev wg0 && wg set wg0 listen-port 51820 \
                 private-key key peer {key} allowed-ips 10.98.0.{other}/32 endpoint 10.99.0.{other}:51820 && ip link set wg0 up"
            )
        })
    }

    /// Waits until each node's daemon answers and reaches the other one.
    pub fn until_both_are_up(&self) {
        self.both(|machine| {
            machine
                .until("dunlin nodes >/tmp/nodes && cat /tmp/nodes && test $(grep -c '^n[12] *[0-9]' /tmp/nodes) = 2")
        });
    }

    /// Does the same on both machines, at the same time.
    pub fn both<T: Send>(&self, work: impl Fn(&Machine) -> T + Sync) -> [T; 2] {
        at_once([&self.n1, &self.n2], work)
    }

    /// Compiles a source of `tests/programs` into `/usr/local/bin` of both machines.
    pub fn install_program(&self, source: &str) {
        let binary = self.workshop.compile(source);
        let name = binary.file_name().expect("a file").to_string_lossy();
        self.both(|machine| machine.put(&binary, &format!("/usr/local/bin/{name}")));
    }

    /// Packages a `dunlin`. It is not compressed, because an emulated CPU would have to unpack it.
    pub fn package(&self, binary: &Path) -> PathBuf {
        let to = self.workshop.subdir("package");
        let mut command = Command::new(repository().join("scripts/package"));
        command.env("DPKG_DEB_COMPRESSOR_TYPE", "none").arg("--binary");
        succeed(command.arg(binary.canonicalize().expect("the binary")).arg(&to));
        to.join("dunlin.deb")
    }

    /// n2 was saved later after its boot than n1, but a slow boot of n1 can make up for that.
    fn part_uptimes(&self) {
        let [first, second] = self.both(Machine::uptime);
        if (first - second).abs() < UPTIMES_APART {
            self.n2
                .paused(|| self.n1.must(&format!("sleep {}", 2.0 * UPTIMES_APART)));
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for machine in self.machines() {
                eprintln!("{}", machine.last_words());
            }
        }
        hold::if_asked(self);
    }
}

/// The root of the source tree.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Tells what a test does and when, for the output of one that fails or is slow.
fn note(who: &str, what: &str) {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    eprintln!("{:6.1} {who}: {what}", START.elapsed().as_secs_f64());
}

/// Runs a command of this machine, and returns its output.
#[track_caller]
pub fn succeed(command: &mut Command) -> String {
    let done = command.output();
    let done = done.unwrap_or_else(|e| panic!("{command:?}: {e}\nhint: scripts/prepare installs it"));
    let complaint = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{command:?}: {complaint}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

fn at_once<A: Send, T: Send>(each: [A; 2], work: impl Fn(A) -> T + Sync) -> [T; 2] {
    let work = &work;
    std::thread::scope(|scope| {
        each.map(|one| scope.spawn(move || work(one)))
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Waits for one of the [`PLACES`]. It is ours while the file is open.
fn place() -> File {
    loop {
        for number in 0..PLACES {
            let file = File::create(format!("/run/dunlin-machines.{number}.lock")).expect("a lock file");
            if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                return file;
            }
        }
        // flock(2) cannot wait for any of several files.
        std::thread::sleep(Duration::from_millis(500));
    }
}
