//! Creates a lab and waits until it is ready. If a step fails, everything is removed again.

use crate::disk::{self, Disk};
use crate::error::LabError;
use crate::layout::{Layout, MAX_NODES, OUTSIDE_DEVICE, node_name};
use crate::processes::Identity;
use crate::record::{NodeRecord, Record};
use crate::{cgroup, control, down, exec, founding, links, lock};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long all nodes together may take to become ready.
const READY: Duration = Duration::from_secs(30);
/// How much of a failed daemon's log is shown.
const LOG_TAIL_BYTES: usize = 4096;
/// The least memory of a node. Its PID 1 and surrogates count, too.
const LEAST_MEMORY_BYTES: u64 = 32 << 20;

/// The properties of a new lab.
#[derive(Debug, Clone)]
pub struct Options {
    /// The number of nodes. They are called n1 to nN and have the slots 1 to N.
    pub nodes: u16,
    /// The PID modulus of the cluster.
    pub modulus: u16,
    /// The first PID that is never given out. With a small value, tests reach the end of the PIDs soon.
    pub pid_limit: Option<i32>,
    /// The node that is linked to the outside host. Several are separated by commas: the first living one is the gateway.
    /// With a single device it may be empty.
    pub gateway: String,
    /// Whether each node has one network device, on a link that the outside host shares. The network is then that of
    /// `dunlin cluster init`: programs also use the addresses of the nodes.
    pub single_device: bool,
    /// Whether programs' packets cross the link unencrypted. They do so anyway on a kernel without WireGuard.
    pub trusted_link: bool,
    /// The nodes without the shm service.
    pub native_shm: Vec<String>,
    /// Whether programs see the files that programs on other nodes write.
    pub files: Files,
    /// The size of the disk of each node with its own files. Without it, a node that can get no disk has them in memory.
    pub disk_bytes: Option<u64>,
    /// The CPU time that the programs of each node may use together, in percent of one CPU.
    pub cpu_percent: Option<u32>,
    /// The memory that they may use together, in bytes.
    pub memory_bytes: Option<u64>,
    /// What the link of each node carries in each direction, in bits per second.
    pub rate_bits: Option<u64>,
    /// The `dunlin` binary that runs as the daemons.
    pub program: PathBuf,
}

/// Which files the programs of a lab see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Files {
    /// Every node has the files of the machine.
    #[default]
    Shared,
    /// Each node starts with the files of the machine, and only its own programs see later changes. The nodes share the
    /// listed directories. This is like machines with equal installations.
    Own(Vec<PathBuf>),
}

impl Options {
    /// A lab with three nodes that run this binary.
    pub fn new(program: impl Into<PathBuf>) -> Options {
        Options {
            nodes: 3,
            modulus: 64,
            pid_limit: None,
            gateway: node_name(1),
            single_device: false,
            trusted_link: false,
            native_shm: Vec::new(),
            files: Files::Shared,
            disk_bytes: None,
            cpu_percent: None,
            memory_bytes: None,
            rate_bits: None,
            program: program.into(),
        }
    }

    fn check(&self) -> Result<(), LabError> {
        let most = MAX_NODES.min(self.modulus.saturating_sub(1));
        if !(2..=1024).contains(&self.modulus) {
            return Err(LabError::Options(format!(
                "--modulus {} is not between 2 and 1024",
                self.modulus
            )));
        }
        if !(1..=most).contains(&self.nodes) {
            return Err(LabError::Options(format!(
                "--nodes {} is not between 1 and {most}\nhint: nodes have slots from 1 to below the modulus ({})",
                self.nodes, self.modulus
            )));
        }
        let is_node = |name: &str| (1..=self.nodes).any(|slot| node_name(slot) == name);
        if let Some(name) = self.native_shm.iter().find(|name| !is_node(name)) {
            return Err(LabError::Options(format!(
                "--native-shm {name} is no node of this lab\nhint: its nodes are n1 to n{}",
                self.nodes
            )));
        }
        let needs_none = self.single_device && self.gateway.is_empty();
        if !needs_none && !self.gateway.split(',').all(is_node) {
            return Err(LabError::Options(format!(
                "--gateway {} is no node of this lab\nhint: its nodes are n1 to n{}",
                self.gateway, self.nodes
            )));
        }
        if let Files::Own(shared) = &self.files
            && let Some(path) = shared.iter().find(|path| !path.is_absolute() || !path.is_dir())
        {
            return Err(LabError::Options(format!(
                "--shared {} is not the absolute path of a directory\nhint: make it first",
                path.display()
            )));
        }
        if self.memory_bytes.is_some_and(|bytes| bytes < LEAST_MEMORY_BYTES) {
            return Err(LabError::Options(format!(
                "--memory is less than {} MiB, which dunlin itself needs on a node",
                LEAST_MEMORY_BYTES >> 20
            )));
        }
        if self.disk_bytes.is_some_and(|bytes| bytes < disk::LEAST_BYTES) {
            return Err(LabError::Options(format!(
                "--disk is less than {} MiB, which dunlin itself needs on a node",
                disk::LEAST_BYTES >> 20
            )));
        }
        if let Some(limit) = self.pid_limit
            && limit < 301
        {
            return Err(LabError::Options(format!(
                "--pid-limit {limit} is too small\nhint: the kernel takes no pid_max below 301"
            )));
        }
        Ok(())
    }
}

/// Creates a lab. Returns when every node answers and sees all its peers.
pub fn up(layout: &Layout, options: &Options) -> Result<Record, LabError> {
    options.check()?;
    if !rustix::process::geteuid().is_root() {
        return Err(LabError::NotRoot);
    }
    let held = lock::take(layout)?;
    let traces = down::traces(layout);
    if !traces.is_empty() {
        return Err(LabError::Exists {
            name: layout.name.to_string(),
            found: traces.join(", "),
        });
    }
    make(layout, options).map_err(|(error, daemons)| {
        let error = take_back(layout, error, daemons);
        held.remove();
        error
    })
}

type Daemons = Vec<(String, Child)>;

fn make(layout: &Layout, options: &Options) -> Result<Record, (LabError, Daemons)> {
    let mut record = Record {
        modulus: options.modulus,
        gateway: options.gateway.clone(),
        single_device: options.single_device,
        nodes: (1..=options.nodes)
            .map(|slot| NodeRecord {
                name: node_name(slot),
                slot,
                address: layout.address(slot),
                daemon: None,
            })
            .collect(),
    };
    let mut daemons = Vec::new();
    let mut steps = || {
        let mount = cgroup::mount()?;
        for node in &record.nodes {
            let dir = layout.node_dir(&node.name);
            fs::create_dir_all(&dir).map_err(LabError::io("make directory", &dir))?;
            let path = layout.config(&node.name);
            fs::write(&path, config(layout, options, node)).map_err(LabError::io("write", &path))?;
            cgroup::make(&cgroup::of_daemon(&mount, layout.name.as_str(), &node.name))?;
        }
        make_links_and_disks(layout, options, &record)?;
        if let Some(bits) = options.rate_bits {
            links::limit(layout, &record, bits)?;
        }
        let mut start_some = |nodes: &mut [NodeRecord], members| {
            for node in nodes {
                let group = cgroup::of_daemon(&mount, layout.name.as_str(), &node.name);
                let child = start(layout, &options.program, &node.name, &group, None)?;
                node.daemon = Identity::of(child.id() as i32);
                daemons.push((node.name.clone(), child));
            }
            wait_ready(layout, &mut daemons, members)
        };
        let (first, others) = record.nodes.split_at_mut(1);
        founding::found(layout, &options.program, &first[0].name)?;
        start_some(first, 1)?;
        let names: Vec<&str> = others.iter().map(|node| &*node.name).collect();
        founding::join(layout, &options.program, &first[0].name, &names)?;
        start_some(others, options.nodes)?;
        record.write(layout)
    };
    match steps() {
        Ok(()) => Ok(record),
        Err(error) => Err((error, daemons)),
    }
}

/// Both mostly wait for the kernel, so they are made side by side.
fn make_links_and_disks(layout: &Layout, options: &Options, record: &Record) -> Result<(), LabError> {
    let make_disk = |node: &str| {
        let made = Disk::make(layout, node, options.disk_bytes.unwrap_or(disk::DEFAULT_BYTES));
        made.map_err(|why| LabError::NoDisk {
            node: node.into(),
            why: why.into(),
        })
    };
    std::thread::scope(|scope| {
        let nodes = record.nodes.iter().filter(|_| options.files != Files::Shared);
        let makers = Vec::from_iter(nodes.map(|node| scope.spawn(|| make_disk(&node.name))));
        links::make(layout, record)?;
        for maker in makers {
            match maker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Err(error) if options.disk_bytes.is_none() => {
                    eprintln!("dunlin: warning: `lab off` will lose files, because {error}");
                }
                made => made?,
            }
        }
        Ok(())
    })
}

/// Starts a new daemon for a node that has lost its own. The daemon finds by itself what is left of the node. With
/// `fuse`, it kills itself after that many steps.
pub fn start_again(layout: &Layout, program: &Path, node: &str, fuse: Option<u64>) -> Result<Child, LabError> {
    let mount = cgroup::mount()?;
    let group = cgroup::of_daemon(&mount, layout.name.as_str(), node);
    start(layout, program, node, &group, fuse)
}

/// Starts a node's daemon in a session, control group, directory and network namespace of its own, and with no other
/// descriptors of the caller.
fn start(layout: &Layout, program: &Path, node: &str, group: &Path, fuse: Option<u64>) -> Result<Child, LabError> {
    let path = layout.daemon_log(node);
    let log = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .map_err(LabError::io("open", &path))?;
    let errors = log.try_clone().map_err(LabError::io("open", &path))?;
    let mut command = Command::new(program);
    command
        .arg("node")
        .arg("--config")
        .arg(layout.config(node))
        .arg("--lab-group")
        .arg(group);
    // These variables choose the lab that a command talks to. They must not reach the daemon or its programs.
    command
        .env_remove("DUNLIN_LAB")
        .env_remove("DUNLIN_NODE")
        .env_remove("DUNLIN_SOCKET");
    if let Some(steps) = fuse {
        command.env("DUNLIN_FUSE", steps.to_string());
    }
    command.current_dir("/").stdin(Stdio::null()).stdout(log).stderr(errors);
    exec::spawn(&layout.netns_path(node), &mut command)
}

/// The text of a node's configuration file.
pub fn config(layout: &Layout, options: &Options, node: &NodeRecord) -> String {
    let mut text = format!(
        "cluster = \"{}\"\nname = \"{}\"\nslot = {}\nmodulus = {}\nlisten = \"{}\"\nstate_dir = \"{}\"\nlog_dir = \"{}\"\ndisk_dir = \"{}\"\n\
         {}clock_offset_seconds = {}\nmanual_reboot = true\n",
        layout.name,
        node.name,
        node.slot,
        options.modulus,
        layout.listen(node.slot),
        layout.node_dir(&node.name).display(),
        layout.log_dir(&node.name).display(),
        layout.lasting_dir(&node.name).display(),
        files(&options.files),
        // Each node has clocks of its own, like machines that were started at different times.
        i64::from(node.slot - 1) * 1000 + i64::from(node.slot / 3) * 500,
    );
    if options.native_shm.contains(&node.name) {
        text.push_str("native_shm = true\n");
    }
    if let Some(limit) = options.pid_limit {
        writeln!(text, "pid_limit = {limit}").expect("strings grow");
    }
    let ((in4, in6), (out4, out6)) = (layout.inside(), layout.outside());
    write!(text, "\n[network]\ninside = \"{in4}\"\ninside6 = \"{in6}\"\n").expect("strings grow");
    // The link of a lab never leaves this machine.
    if options.trusted_link || !dunlin_sys::wireguard::is_available() {
        text.push_str("trusted_link = true\n");
    }
    if options.single_device {
        text.push_str("node_addresses = true\ntunnel = \"auto\"\n");
    }
    if !options.gateway.is_empty() {
        let gateways: Vec<_> = options.gateway.split(',').collect();
        write!(
            text,
            "gateway = {gateways:?}\noutside = \"{out4}\"\noutside6 = \"{out6}\"\n"
        )
        .expect("strings grow");
        if gateways.contains(&&*node.name) {
            let device = if options.single_device { "eth0" } else { OUTSIDE_DEVICE };
            writeln!(text, "outside_device = \"{device}\"").expect("strings grow");
        }
    }
    writeln!(text, "\n[limits]").expect("strings grow");
    if let Some(percent) = options.cpu_percent {
        writeln!(text, "cpu_percent = {percent}").expect("strings grow");
    }
    if let Some(bytes) = options.memory_bytes {
        writeln!(text, "memory_bytes = {bytes}").expect("strings grow");
    }
    text
}

/// The configuration keys that tell which files the nodes share.
fn files(files: &Files) -> String {
    match files {
        Files::Shared => "shared = [\"/\"]\n".into(),
        Files::Own(shared) => {
            let shared: Vec<_> = shared.iter().map(|path| path.to_string_lossy()).collect();
            format!("own_files = true\nshared = {shared:?}\n")
        }
    }
}

/// Waits until every daemon answers and sees its peers. Fails at once if a daemon ends.
fn wait_ready(layout: &Layout, daemons: &mut Daemons, nodes: u16) -> Result<(), LabError> {
    let deadline = Instant::now() + READY;
    let mut pause = Duration::from_millis(5);
    let mut waiting: Vec<usize> = (0..daemons.len()).collect();
    loop {
        let mut reasons = Vec::new();
        for &i in &waiting {
            let (node, child) = &mut daemons[i];
            if let Ok(Some(status)) = child.try_wait() {
                return Err(not_ready(
                    layout,
                    node,
                    format!("did not stay up: its daemon ended with {status}"),
                ));
            }
            if let Err(why) = is_ready(layout, node, nodes) {
                reasons.push((i, why));
            }
        }
        let Some((first, why)) = reasons.first() else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            let why = format!("is not ready after {} s: {why}", READY.as_secs());
            return Err(not_ready(layout, &daemons[*first].0, why));
        }
        waiting = reasons.iter().map(|(i, _)| *i).collect();
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(100));
    }
}

fn is_ready(layout: &Layout, node: &str, nodes: u16) -> Result<(), String> {
    let status = control::status(&layout.control_socket(node), Duration::from_secs(2))?;
    let unseen: Vec<&str> = status
        .peers
        .iter()
        .filter(|(_, seen)| !**seen)
        .map(|(name, _)| name.as_str())
        .collect();
    if status.peers.len() + 1 < usize::from(nodes) {
        return Err(format!("it knows {} peers of {}", status.peers.len(), nodes - 1));
    }
    if unseen.is_empty() {
        Ok(())
    } else {
        Err(format!("it does not see {}", unseen.join(", ")))
    }
}

fn not_ready(layout: &Layout, node: &str, why: String) -> LabError {
    LabError::NotReady {
        lab: layout.name.to_string(),
        node: node.into(),
        why,
        log: log_tail(&layout.daemon_log(node)),
    }
}

fn log_tail(path: &Path) -> String {
    let bytes = fs::read(path).unwrap_or_default();
    let tail = &bytes[bytes.len().saturating_sub(LOG_TAIL_BYTES)..];
    // Begin with a complete line, unless there is only a part of one.
    let start = if tail.len() < bytes.len() {
        tail.iter().position(|b| *b == b'\n').map_or(0, |i| i + 1)
    } else {
        0
    };
    let text = String::from_utf8_lossy(&tail[start..]);
    let text = text.trim_end();
    if text.is_empty() {
        return "  (it said nothing)".into();
    }
    text.lines().map(|l| format!("  {l}")).collect::<Vec<_>>().join("\n")
}

/// Removes what exists of a lab that failed to start. Returns the error that made it fail.
fn take_back(layout: &Layout, error: LabError, daemons: Daemons) -> LabError {
    if let Err(second) = down::down_locked(layout) {
        eprintln!("dunlin: taking lab {} down again: {second}", layout.name);
    }
    for (_, mut child) in daemons {
        // The daemon has been killed; this only reaps it.
        let _ = child.try_wait();
    }
    error
}
