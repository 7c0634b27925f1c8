//! Remembers which configuration the nest was made with and which the last daemon has read, to name the settings that
//! are not in effect yet.
//!
//! A nest outlives its daemons, so a setting that goes into its blueprint waits for a reboot. Any other one waits for a
//! restart of the daemon.

use dunlin_peers::config::{ConfigFile, Finding, NodeConfig};
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::{fs, io};

/// The record in the state directory, and the name under which it is written.
pub(crate) const FILES: [&str; 2] = ["applied.json", "applied.new"];
/// The keys that are not in the blueprint, but are given to the devices of a nest only when those are made.
const OF_DEVICES: [&str; 4] = [
    "network.inside",
    "network.inside6",
    "network.first_port",
    "network.outside_mtu",
];

/// The version of the record. One of another version counts as missing.
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Applied {
    version: u32,
    init_pid: i32,
    /// Tells init from a later process with the same PID.
    init_birth: String,
    nest: NodeConfig,
    daemon: NodeConfig,
}

impl Applied {
    /// The record of the nest that runs now.
    fn read(config: &NodeConfig) -> Option<Applied> {
        let applied: Applied = serde_json::from_slice(&fs::read(config.state_dir.join(FILES[0])).ok()?).ok()?;
        (applied.version == VERSION && birth(applied.init_pid).ok()? == applied.init_birth).then_some(applied)
    }
}

fn birth(pid: i32) -> io::Result<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let start = ProcDir::process(pid).stat()?.start_time;
    Ok(format!("{} {start}", boot.trim()))
}

/// Notes that a daemon has started with `config`. A nest without a record counts as made with it.
pub(super) fn note(config: &NodeConfig, init_pid: i32) -> io::Result<()> {
    let applied = Applied {
        version: VERSION,
        init_pid,
        init_birth: birth(init_pid)?,
        nest: Applied::read(config).map_or_else(|| config.clone(), |before| before.nest),
        daemon: config.clone(),
    };
    let [record, new] = FILES.map(|name| config.state_dir.join(name));
    fs::write(&new, serde_json::to_vec(&applied)?)?;
    fs::rename(new, record)
}

/// The keys of [`awaiting_reboot`].
pub(super) fn keys_awaiting_reboot(config: &NodeConfig) -> Vec<String> {
    let all = Applied::read(config).map(|applied| changes(&applied.nest, config));
    all.into_iter()
        .flatten()
        .filter(|change| change.needs_nest)
        .map(|change| change.key)
        .collect()
}

/// The settings that differ from those of the running nest.
pub fn awaiting_reboot(file: &ConfigFile) -> Vec<Finding> {
    let Some(applied) = Applied::read(&file.config) else {
        return Vec::new();
    };
    let hint = format!("give `dunlin drain {}`, then reboot this machine", file.config.name);
    let fixed = changes(&applied.nest, &file.config)
        .into_iter()
        .filter(|change| change.needs_nest);
    let finding = |change: Change| {
        let what = format!(
            "`{}` needs a reboot: the nest was made with {}",
            change.key, change.before
        );
        file.finding(&change.key, what, "the running nest does not take the change up", &hint)
    };
    fixed.map(finding).collect()
}

/// The other settings that have changed since the last daemon started.
pub fn awaiting_restart(file: &ConfigFile) -> Vec<Finding> {
    let Some(applied) = Applied::read(&file.config) else {
        return Vec::new();
    };
    let rest = changes(&applied.daemon, &file.config)
        .into_iter()
        .filter(|change| !change.needs_nest);
    let finding = |change: Change| {
        let what = format!(
            "`{}` needs a restart: the daemon has read {}",
            change.key, change.before
        );
        let hint = "`systemctl restart dunlin` stops no program";
        file.finding(&change.key, what, "the change has no effect yet", hint)
    };
    rest.map(finding).collect()
}

/// A key with another value than before.
struct Change {
    key: String,
    /// The former value, for people.
    before: String,
    /// Whether only a new nest takes it up.
    needs_nest: bool,
}

fn changes(before: &NodeConfig, now: &NodeConfig) -> Vec<Change> {
    let [old, new] = [before, now].map(|config| serde_json::to_value(config).unwrap_or_default());
    let blueprint = |config: &NodeConfig| serde_json::to_value(config.blueprint()).ok();
    let change = |path: Vec<&str>| {
        // Make this change alone, and see whether it reaches the blueprint.
        let mut changed = old.clone();
        let slot = path.iter().fold(&mut changed, |value, key| &mut value[*key]);
        let former = std::mem::replace(slot, path.iter().fold(&new, |value, key| &value[*key]).clone());
        let changed = serde_json::from_value::<NodeConfig>(changed);
        let key = path.join(".");
        Change {
            needs_nest: OF_DEVICES.contains(&key.as_str())
                || changed.is_ok_and(|changed| blueprint(&changed) != blueprint(before)),
            before: match former {
                Value::Null => "none".into(),
                Value::Object(_) => "such a section".into(),
                former => former.to_string(),
            },
            key,
        }
    };
    differences(&old, &new).into_iter().map(change).collect()
}

/// The paths of the keys at which two values differ.
fn differences<'a>(old: &'a Value, new: &'a Value) -> Vec<Vec<&'a str>> {
    let (Value::Object(old_keys), Value::Object(new_keys)) = (old, new) else {
        return Vec::from_iter((old != new).then(Vec::new));
    };
    let keys: BTreeSet<&String> = old_keys.keys().chain(new_keys.keys()).collect();
    let below = |key: &'a String| {
        let paths = differences(&old[key], &new[key]).into_iter();
        paths.map(move |path| [vec![key.as_str()], path].concat())
    };
    keys.into_iter().flat_map(below).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_goes_into_the_nest_needs_a_new_one() {
        let config = |rest: &str| {
            let text = format!("cluster='c'\nname='n1'\nslot=1\nlisten='10.0.0.1'\nstate_dir='/x'\n{rest}");
            NodeConfig::parse(&text).unwrap()
        };
        let changed = |before: &str, now: &str| -> Vec<(String, bool)> {
            let changes = changes(&config(before), &config(now)).into_iter();
            changes.map(|change| (change.key, change.needs_nest)).collect()
        };
        let one = |key: &str, needs_nest| [(key.to_owned(), needs_nest)];
        assert_eq!(changed("", "modulus = 64"), []);
        assert_eq!(changed("", "shared = ['/srv']"), one("shared", false));
        assert_eq!(
            changed("own_files = true", "own_files = true\nshared = ['/srv']"),
            one("shared", true)
        );
        assert_eq!(changed("limits.cpu_percent = 50", ""), one("limits.cpu_percent", true));
        let network = "[network]\ninside = '10.9.9.9'\ninside6 = 'fd00::9'\n";
        assert_eq!(changed("", network), one("network", true));
        assert_eq!(
            changed(network, &network.replace("10.9", "10.8")),
            one("network.inside", true)
        );
    }
}
