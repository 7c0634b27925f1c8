//! Finds the settings with which a daemon starts, but which do not do what their owner expects.

use dunlin_peers::config::{ConfigFile, Finding, NetworkConfig};
use dunlin_peers::consensus::is_name;
use dunlin_peers::members::{MembersError, Membership};
use dunlin_process::files::is_local;
use dunlin_proto::ids::Slot;
use dunlin_sys::stall::{Subject, Task};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a file system may take to find a directory. With a dead NFS server, it never does.
const FIND_WITHIN: Duration = Duration::from_secs(2);
const NAME_RULE: &str = "a name has up to 63 letters, digits and hyphens, and begins with a letter";

/// What is wrong in the file, or with the directories that it names, in the order of the lines.
pub fn of_file(file: &ConfigFile) -> Vec<Finding> {
    let mut findings = file.skipped.clone();
    findings.extend(names(file));
    findings.extend(own_directories(file));
    findings.extend(listen(file));
    // A witness runs no programs.
    if !Slot(file.config.slot).is_witness() {
        findings.extend(shared(file));
        findings.extend(limits(file));
        findings.extend(file.config.network.iter().flat_map(|network| gateway(file, network)));
    }
    findings.sort_by_key(|finding| finding.line);
    findings
}

/// The directories of `shared` at which this machine has a file system of its own.
pub fn of_mounts(file: &ConfigFile) -> Vec<Finding> {
    let config = &file.config;
    let is_own = |(_, path): &(usize, &PathBuf)| {
        // The nodes of a lab share the machine's disks.
        let is_of_lab = config.own_files || *path == Path::new("/");
        !is_of_lab && path.is_absolute() && matches!(local_directory(path), Ok(Some(true)))
    };
    let finding = |(index, path)| {
        file.finding(
            &format!("shared.{index}"),
            format!("the shared directory {path:?} is on a file system of this machine alone"),
            "programs that work or write there do not move",
            "mount the shared file system there, or take the entry out",
        )
    };
    config.shared.iter().enumerate().filter(is_own).map(finding).collect()
}

/// Where the file differs from what the cluster knows. Fails if the node is no member.
pub fn of_cluster(file: &ConfigFile) -> Result<Vec<Finding>, MembersError> {
    let config = &file.config;
    let (members, _) = Membership::load(config)?;
    let mut findings = Vec::new();
    let known = members.node(members.own()).map(|node| node.address);
    if let Some(known) = known.filter(|known| *known != config.listen) {
        findings.push(file.finding(
            "listen",
            format!(
                "`listen` is {}, but the members know this node at {known}",
                config.listen
            ),
            "the other nodes call an address at which this one does not listen",
            "put the known address back; to change it, give `dunlin leave` and join again",
        ));
    }
    for (index, name) in config.network.iter().flat_map(gateways).enumerate() {
        if is_name(&name) && members.slot_of(&name).is_none() {
            findings.push(file.finding(
                &format!("network.gateway.{index}"),
                format!("the gateway {name} is no node of the cluster"),
                "it carries no packets until it joins",
                "`dunlin nodes` lists the nodes",
            ));
        }
    }
    Ok(findings)
}

fn names(file: &ConfigFile) -> impl Iterator<Item = Finding> {
    let names = [("cluster", &file.config.cluster), ("name", &file.config.name)];
    names.into_iter().filter(|(_, name)| !is_name(name)).map(|(key, name)| {
        let what = format!("`{key}` is {name:?}, which is no host name");
        file.finding(
            key,
            what,
            "programs may not find their host or their node by name",
            NAME_RULE,
        )
    })
}

fn own_directories(file: &ConfigFile) -> impl Iterator<Item = Finding> {
    let config = &file.config;
    let directories = [
        ("state_dir", &config.state_dir),
        ("log_dir", &config.log_dir),
        ("disk_dir", &config.disk_dir),
    ];
    let relative = directories.into_iter().filter(|(_, path)| path.is_relative());
    relative.map(|(key, path)| {
        let what = format!("`{key}` is the relative path {path:?}");
        let consequence = "the daemon and each command take it from their own working directory";
        file.finding(key, what, consequence, "give the whole path, from /")
    })
}

fn listen(file: &ConfigFile) -> Option<Finding> {
    let ip = file.config.listen.ip();
    (ip.is_loopback() || ip.is_unspecified()).then(|| {
        file.finding(
            "listen",
            format!("`listen` is {ip}, which names no machine to the others"),
            "nodes on other machines cannot call this one",
            "give this machine's address on the network between the nodes",
        )
    })
}

fn shared(file: &ConfigFile) -> impl Iterator<Item = Finding> {
    file.config.shared.iter().enumerate().filter_map(|(index, path)| {
        let (why, hint) = match path.is_absolute().then(|| local_directory(path)) {
            None => (
                "is relative".into(),
                "give the whole path, from /; ~ and $ are not expanded",
            ),
            Some(Ok(Some(_))) => return None,
            Some(Ok(None)) => ("is no directory".into(), "name where the shared file system is mounted"),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => (
                "does not exist".into(),
                "correct the path, or mount the shared file system there",
            ),
            Some(Err(error)) => (format!("cannot be reached ({error})"), "check its mount and its server"),
        };
        let what = format!("the shared directory {path:?} {why}");
        Some(file.finding(&format!("shared.{index}"), what, "the entry has no effect", hint))
    })
}

/// Whether a directory is on a file system that no other machine can have. `None` if the path is no directory.
fn local_directory(path: &Path) -> io::Result<Option<bool>> {
    let path = path.to_owned();
    let look = move || {
        let is_local = is_local(rustix::fs::statfs(&path)?.f_type);
        Ok(std::fs::metadata(&path)?.is_dir().then_some(is_local))
    };
    Task::within("find shared", FIND_WITHIN).run(Subject::Object(dunlin_sys::random()), look)?
}

fn limits(file: &ConfigFile) -> impl Iterator<Item = Finding> {
    /// Such a number was probably meant in another unit.
    const TINY_BYTES: u64 = 1 << 20;
    let limits = file.config.limits;
    let memory = limits.memory_bytes.filter(|bytes| *bytes < TINY_BYTES).map(|bytes| {
        file.finding(
            "limits.memory_bytes",
            format!("`memory_bytes` is {bytes} bytes"),
            "no program fits into the nest",
            "give a unit, as in \"512M\"; without the key there is no limit",
        )
    });
    let cpu = (limits.cpu_percent == Some(0)).then(|| {
        file.finding(
            "limits.cpu_percent",
            "`cpu_percent` is 0".into(),
            "all programs together get 1 % of a CPU",
            "without the key there is no limit",
        )
    });
    memory.into_iter().chain(cpu)
}

/// The names in `gateway`, as the file has them.
fn gateways(network: &NetworkConfig) -> Vec<String> {
    let written = serde_json::to_value(&network.gateway).unwrap_or_default();
    let names = written.as_array().map_or(std::slice::from_ref(&written), Vec::as_slice);
    names.iter().filter_map(|name| Some(name.as_str()?.into())).collect()
}

fn gateway(file: &ConfigFile, network: &NetworkConfig) -> Vec<Finding> {
    const UNREACHED: &str = "clients reach no program at an outside address";
    let mut findings = Vec::new();
    let mut add = |key: &str, what: String, hint: &str| {
        findings.push(file.finding(&format!("network.{key}"), what, UNREACHED, hint));
    };
    for (index, name) in gateways(network).iter().enumerate().filter(|(_, name)| !is_name(name)) {
        let what = format!("the gateway {name:?} is no name of a node");
        add(
            &format!("gateway.{index}"),
            what,
            "write several names as a list: [\"n1\", \"n2\"]",
        );
    }
    let has_address = !network.outside_addresses().is_empty();
    if network.gateway.is_empty() {
        let given = [
            ("outside", network.outside.is_some()),
            ("outside6", network.outside6.is_some()),
            ("outside_device", network.outside_device.is_some()),
        ];
        if let Some((key, _)) = given.into_iter().find(|(_, is_given)| *is_given) {
            add(
                key,
                format!("`{key}` is given without `gateway`"),
                "name a node in `gateway`",
            );
        }
    } else if !has_address {
        let what = "`gateway` is given without an outside address".into();
        add("gateway", what, "add `outside` or `outside6`");
    }
    if network.gateway.contain(&file.config.name) && network.outside_device.is_none() {
        let what = "this node is a gateway, and has no `outside_device`".into();
        add("gateway", what, "name the network device that leads to the clients");
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "cluster = 'birds'\nname = 'n1'\nslot = 1\nlisten = '10.0.0.1'\nstate_dir = '/run/dunlin'\n\
        shared = [\n'/',\n'/proc',\n]\n[network]\ninside = '10.9.9.9'\ninside6 = 'fd00::9'\ngateway = ['n1', 'n2']\n\
        outside = '192.0.2.10'\noutside_device = 'eth1'\n[limits]\nmemory_bytes = '1G'\n";

    fn found(text: &str) -> Vec<String> {
        let file = ConfigFile::parse(text.as_bytes()).unwrap();
        of_file(&file).iter().map(Finding::located).collect()
    }

    #[test]
    fn a_shared_directory_on_a_local_file_system_is_named() {
        let file = ConfigFile::parse(GOOD.replace("/proc", "/dev/shm").as_bytes()).unwrap();
        let found: Vec<String> = of_mounts(&file).iter().map(Finding::located).collect();
        let own = "line 8: the shared directory \"/dev/shm\" is on a file system of this machine alone";
        assert_eq!(found, [own]);
    }

    #[test]
    fn each_mistake_is_named_with_its_line() {
        assert_eq!(found(GOOD), [] as [&str; 0]);
        for (right, wrong, finding) in [
            ("'birds'", "''", "line 1: `cluster` is \"\", which is no host name"),
            (
                "'n1'\n",
                "'my node'\n",
                "line 2: `name` is \"my node\", which is no host name",
            ),
            (
                "10.0.0.1",
                "0.0.0.0",
                "line 4: `listen` is 0.0.0.0, which names no machine to the others",
            ),
            ("/run/dunlin", "run", "line 5: `state_dir` is the relative path \"run\""),
            ("/proc", "~/data", "line 8: the shared directory \"~/data\" is relative"),
            (
                "/proc",
                "/proc/none",
                "line 8: the shared directory \"/proc/none\" does not exist",
            ),
            (
                "/proc",
                "/dev/null",
                "line 8: the shared directory \"/dev/null\" is no directory",
            ),
            (
                "['n1', 'n2']",
                "'n1,n2'",
                "line 13: the gateway \"n1,n2\" is no name of a node",
            ),
            ("gateway =", "#", "line 14: `outside` is given without `gateway`"),
            (
                "outside =",
                "#",
                "line 13: `gateway` is given without an outside address",
            ),
            (
                "outside_device",
                "#",
                "line 13: this node is a gateway, and has no `outside_device`",
            ),
            ("'1G'", "512", "line 17: `memory_bytes` is 512 bytes"),
        ] {
            assert_eq!(found(&GOOD.replace(right, wrong)), [finding]);
        }
    }
}
