//! One emulated machine: qemu without KVM, one CPU, one network device and a disk of its own.
//!
//! A boot takes long. So the first test that needs a machine saves it once it has booted, and all tests resume that
//! state. Scripts reach the machine through `image/agent.c`.

use super::{Done, Hardware, Host, PATIENCE, image, note, succeed};
use crate::support::Workshop;
use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// The options of qemu that all machines have.
const DEVICES: &str = "-accel tcg -smp 1 -m 1024 -nodefaults -display none -qmp stdio -device virtio-blk-pci,drive=disk \
                       -device virtio-serial-pci -device virtserialport,chardev=agent,name=agent -device virtio-rng-pci";
const KERNEL_OPTIONS: &str = "console=ttyS0 loglevel=4 mitigations=off net.ifnames=0 no_timer_check";
/// Runs its arguments with three times the usual share of the processors. A lab beside the machines has many sessions,
/// each with a share of its own (see sched(7) on autogroups), and their daemons would miss deadlines.
const FAVOURED: &str = r#"test ! -e /proc/self/autogroup || echo -5 >/proc/self/autogroup; exec nice -n -5 "$@""#;
/// How much longer n2 runs than n1 before it is saved.
const HEAD_START_SECONDS: usize = 30;
/// How often a condition is checked. Checks take the CPU from what is waited for.
const POLL: Duration = Duration::from_millis(500);

/// A machine. It has the name `nN` and the address `10.99.0.N`.
pub struct Machine {
    number: usize,
    /// The machine's disk and console.
    files: PathBuf,
    emulator: Mutex<Emulator>,
    agent: Mutex<UnixStream>,
}

/// qemu, and its monitor on standard input and output.
struct Emulator {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Machine {
    pub(super) fn resume(host: &Host, workshop: &Workshop, number: usize, hardware: Hardware) -> Machine {
        let saved = image::saved(number, hardware, &format!("{DEVICES} {KERNEL_OPTIONS} stopped"));
        let lock = File::create(saved.join("lock")).expect("a lock file");
        flock(&lock, FlockOperation::LockExclusive).expect("the lock");
        if !saved.join("memory").exists() {
            overlay(&image::directory().join("disk.raw"), "raw", &saved);
            Machine::start(host, &saved, number, hardware, None).save();
        }
        drop(lock);
        let files = workshop.subdir(&format!("n{number}"));
        overlay(&saved.join("disk"), "qcow2", &files);
        let machine = Machine::start(host, &files, number, hardware, Some(&saved.join("memory")));
        let mut emulator = locked(&machine.emulator);
        while emulator.ask("query-status", json!({}))["status"] == "inmigrate" {
            std::thread::sleep(POLL);
        }
        emulator.ask("cont", json!({}));
        drop(emulator);
        machine.set_clock();
        machine
    }

    fn start(host: &Host, files: &Path, number: usize, hardware: Hardware, memory: Option<&Path>) -> Machine {
        note(&format!("n{number}"), memory.map_or("boots", |_| "resumes"));
        // `cargo test` runs several tests in one process.
        let socket = std::env::temp_dir().join(format!("dunlin-agent-{:x}", dunlin_sys::random()));
        let listener = UnixListener::bind(&socket).expect("a socket for the agent");
        let kernel = hardware.kernel.directory();
        let mut qemu = host.command("setsid");
        qemu.args(["sh", "-c", FAVOURED, "sh", "qemu-system-x86_64"]);
        qemu.current_dir(files).args(DEVICES.split_whitespace());
        qemu.args(["-cpu", &format!("{},check=off", hardware.cpu)]);
        qemu.arg("-kernel").arg(kernel.join("vmlinuz"));
        qemu.arg("-initrd").arg(kernel.join("initrd"));
        qemu.args(["-append", &format!("{KERNEL_OPTIONS} machine={number}")]);
        qemu.args(["-drive", "id=disk,if=none,file=disk,format=qcow2,cache=unsafe"]);
        qemu.args(["-serial", "file:console"]);
        qemu.args(["-chardev", &format!("socket,id=agent,path={}", socket.display())]);
        qemu.args([
            "-netdev",
            &format!("tap,id=link,ifname=tap{number},script=no,downscript=no"),
        ]);
        let card = format!("virtio-net-pci,netdev=link,romfile=,mac={}", mac(number));
        qemu.args(["-device", &card]);
        if let Some(memory) = memory {
            qemu.args(["-incoming", &format!("exec:cat '{}'", memory.display())]);
        }
        let process = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = process.expect("nsenter");
        let answers = BufReader::new(process.stdout.take().expect("piped"));
        let mut emulator = Emulator { process, answers };
        emulator.ask("qmp_capabilities", json!({}));
        let (agent, _) = listener.accept().expect("qemu connects before its monitor answers");
        let _ = std::fs::remove_file(&socket);
        Machine {
            number,
            files: files.to_owned(),
            emulator: Mutex::new(emulator),
            agent: Mutex::new(agent),
        }
    }

    fn save(self) {
        let head_start = if self.number == 2 { HEAD_START_SECONDS } else { 0 };
        self.must(&format!("modprobe nfsv4 && sleep {head_start} && sync"));
        let mut emulator = locked(&self.emulator);
        // A copy of a machine that ran meanwhile had corrupt kernel memory.
        emulator.ask("stop", json!({}));
        emulator.ask("migrate-set-parameters", json!({ "max-bandwidth": 1u64 << 40 }));
        emulator.ask(
            "migrate",
            json!({ "uri": "exec:cat >memory.part && mv memory.part memory.whole" }),
        );
        let whole = self.files.join("memory.whole");
        loop {
            let progress = emulator.ask("query-migrate", json!({}));
            assert_ne!(progress["status"], "failed", "{progress}");
            if progress["status"] == "completed" && whole.exists() {
                break;
            }
            std::thread::sleep(POLL);
        }
        emulator.quit();
        std::fs::rename(whole, self.files.join("memory")).expect("the saved memory");
    }

    /// The wall clock of a saved or paused machine has stood still. The first script waits until the machine runs.
    fn set_clock(&self) {
        self.must("true");
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("it is after 1970");
        self.must(&format!("date -s @{:.3}", now.as_secs_f64()));
    }

    pub fn name(&self) -> String {
        format!("n{}", self.number)
    }

    pub fn address(&self) -> String {
        format!("10.99.0.{}", self.number)
    }

    pub fn mac(&self) -> String {
        mac(self.number)
    }

    /// A script that prints a field of dunlin's WireGuard device, as wg(8) names it. The daemon has its namespace open.
    pub fn asking_wireguard(field: &str) -> String {
        let descriptors = "/proc/$(systemctl show -P MainPID dunlin)/fd";
        format!(
            "find {descriptors} -lname 'net:*' -exec nsenter --net={{}} wg show dunlin-wg {field} \\; -quit 2>/dev/null"
        )
    }

    /// Runs that script.
    #[track_caller]
    pub fn wireguard(&self, field: &str) -> String {
        self.does(&Machine::asking_wireguard(field)).said
    }

    /// Runs a script of `sh` as root, in `/root`. What it starts with `&` runs on.
    #[track_caller]
    pub fn does(&self, script: &str) -> Done {
        note(&self.name(), script);
        self.answer(script, &[])
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub fn must(&self, script: &str) -> String {
        let done = self.does(script);
        assert_eq!(done.code, 0, "{}: {script}: {}", self.name(), done.said);
        done.said
    }

    /// Repeats a script until it succeeds, and returns its last output.
    #[track_caller]
    pub fn until(&self, script: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        let mut done = self.does(script);
        while done.code != 0 {
            let said = done.said;
            assert!(Instant::now() < deadline, "{} waits for {script}: {said}", self.name());
            std::thread::sleep(POLL);
            done = self.answer(script, &[]);
        }
        done.said
    }

    /// Writes a file on the machine.
    #[track_caller]
    pub fn write(&self, path: &str, contents: &str) {
        let done = self.answer(&format!("cat >{path}"), contents.as_bytes());
        assert_eq!(done.code, 0, "{}: {path}: {}", self.name(), done.said);
    }

    /// Copies a file to the machine, as an executable with the same modification time.
    #[track_caller]
    pub fn put(&self, file: &Path, path: &str) {
        note(&self.name(), &format!("gets {path}"));
        let modified = std::os::unix::fs::MetadataExt::mtime(&file.metadata().expect("the file"));
        let script = format!("cat >{path} && chmod 755 {path} && touch -d @{modified} {path}");
        let done = self.answer(&script, &std::fs::read(file).expect("the file"));
        assert_eq!(done.code, 0, "{}: {path}: {}", self.name(), done.said);
    }

    /// Mounts the host's export with the default options, now and at each boot.
    #[track_caller]
    pub fn mount_nfs(&self, at: &str) {
        let line = format!("{}:/export {at} nfs defaults 0 0", Host::ADDRESS);
        self.must(&format!("mkdir -p {at} && echo '{line}' >>/etc/fstab && mount {at}"));
    }

    /// Seconds since the boot.
    pub fn uptime(&self) -> f64 {
        self.must("cut -d' ' -f1 /proc/uptime").trim().parse().expect("seconds")
    }

    /// Stops the machine and its clocks during `meanwhile`.
    pub fn paused<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        locked(&self.emulator).ask("stop", json!({}));
        let result = meanwhile();
        locked(&self.emulator).ask("cont", json!({}));
        self.set_clock();
        result
    }

    /// Shuts the machine down in order, and waits until it is off.
    #[track_caller]
    pub fn power_off(&self) {
        note(&self.name(), "systemctl poweroff");
        // The agent may end before it has answered.
        let _ = self.exchange("systemctl poweroff", &[], PATIENCE);
        let end = locked(&self.agent).read_to_end(&mut Vec::new());
        assert!(end.is_ok(), "{} is still on: {}", self.name(), self.console());
        locked(&self.emulator).quit();
    }

    /// Cuts the machine's power.
    pub fn pull_the_plug(&self) {
        locked(&self.emulator).quit();
    }

    /// Boots a machine that is off from its disk, perhaps with another kernel or CPU.
    pub fn power_on(&mut self, host: &Host, hardware: Hardware) {
        *self = Machine::start(host, &self.files.clone(), self.number, hardware, None);
        self.set_clock();
    }

    /// What the serial console has shown since the machine was resumed or switched on.
    pub fn console(&self) -> String {
        let bytes = std::fs::read(self.files.join("console")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace(['\r', '\x1b'], "")
    }

    /// The console and the daemon's log, for a test that has failed.
    pub(super) fn last_words(&self) -> String {
        let script = "cat /run/dunlin/*.log; journalctl -q -o short-monotonic -u 'dunlin*'";
        let log = self.exchange(script, &[], PATIENCE / 10);
        let log = log.map_or_else(|error| format!("no log: {error}"), |done| done.said);
        let name = format!("machines-{}/{}.log", std::process::id(), self.name());
        let end = dunlin_lab::harness::keep_log(&name, log.as_bytes());
        format!("== {}\n{}\n{end}", self.name(), self.console())
    }

    #[track_caller]
    fn answer(&self, script: &str, input: &[u8]) -> Done {
        match self.exchange(script, input, PATIENCE) {
            Ok(done) => done,
            Err(error) => panic!("{}: {script}: no answer: {error}\n{}", self.name(), self.console()),
        }
    }

    pub(super) fn exchange(&self, script: &str, input: &[u8], patience: Duration) -> io::Result<Done> {
        let mut agent = locked(&self.agent);
        agent.set_read_timeout(Some(patience))?;
        agent.set_write_timeout(Some(patience))?;
        let [first, second] = [script.len(), input.len()].map(|length| (length as u32).to_le_bytes());
        agent.write_all(&[&first, &second, script.as_bytes()].concat())?;
        agent.write_all(input)?;
        let [mut code, mut length] = [[0; 4]; 2];
        agent.read_exact(&mut code)?;
        agent.read_exact(&mut length)?;
        let mut said = vec![0; u32::from_le_bytes(length) as usize];
        agent.read_exact(&mut said)?;
        Ok(Done {
            code: i32::from_le_bytes(code),
            said: String::from_utf8_lossy(&said).into_owned(),
        })
    }
}

impl Emulator {
    /// Runs a command of the QEMU Machine Protocol.
    fn ask(&mut self, command: &str, arguments: Value) -> Value {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.process.stdin.as_ref().expect("piped"), "{request}").expect("qemu runs");
        for line in self.answers.by_ref().lines() {
            let mut answer: Value = serde_json::from_str(&line.expect("a line")).expect("JSON");
            assert!(answer["error"].is_null(), "qemu: {request}: {answer}");
            if let Some(result) = answer.get_mut("return") {
                return result.take();
            }
        }
        panic!("qemu has ended before {command}\nhint: scripts/prepare installs it");
    }

    fn quit(&mut self) {
        // The input must stay open until qemu has read the command.
        if let Some(mut input) = self.process.stdin.take() {
            let _ = writeln!(input, "{}", json!({ "execute": "quit" }));
            let _ = self.process.wait();
        }
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        self.quit();
    }
}

fn mac(number: usize) -> String {
    format!("52:54:00:00:00:0{number}")
}

/// Makes `directory/disk`, which holds the changes to another disk.
fn overlay(base: &Path, format: &str, directory: &Path) {
    let mut command = Command::new("qemu-img");
    command.args(["create", "-q", "-f", "qcow2", "-F", format, "-b"]);
    succeed(command.arg(base).arg(directory.join("disk")));
}

/// A failed assertion must not keep the logs from being read.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
