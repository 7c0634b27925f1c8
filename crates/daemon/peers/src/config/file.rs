//! A configuration together with the lines of its file, so that each problem can be named with its line.

use super::document::Document;
use super::{ConfigError, NodeConfig, encoding, one_per_line, values};
use dunlin_proto::ids::Slot;
use dunlin_proto::problem::Problem;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// A longer file is no configuration.
const MAX_BYTES: u64 = 1 << 20;

/// A setting that does not do what it seems to say. The daemon logs it, and `dunlin doctor` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The line of the setting, if the file has it.
    pub line: Option<usize>,
    /// What is wrong.
    pub what: String,
    /// What follows from it.
    pub consequence: &'static str,
    /// How to mend it.
    pub hint: String,
}

impl Finding {
    /// What is wrong, after its line.
    pub fn located(&self) -> String {
        located(self.line, &self.what)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}: {}; hint: {}", self.located(), self.consequence, self.hint)
    }
}

fn located(line: Option<usize>, what: &str) -> String {
    line.map_or_else(|| what.into(), |line| format!("line {line}: {what}"))
}

/// A configuration with which a daemon can start.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    /// The settings.
    pub config: NodeConfig,
    /// The keys that were skipped.
    pub skipped: Vec<Finding>,
    lines: BTreeMap<String, usize>,
}

impl ConfigFile {
    /// Reads and checks a file.
    pub fn load(path: &Path) -> Result<ConfigFile, ConfigError> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
        let length = read.map_err(|source| ConfigError::Read {
            path: path.into(),
            source,
        })?;
        let parsed = match length as u64 > MAX_BYTES {
            true => Err(vec![format!("it is longer than {MAX_BYTES} bytes").into()]),
            false => ConfigFile::read(&bytes),
        };
        parsed.map_err(|why| ConfigError::Parse { path: path.into(), why })
    }

    /// Parses and checks the content of a file. The error has a line of text for each wrong key.
    pub fn parse(bytes: &[u8]) -> Result<ConfigFile, String> {
        ConfigFile::read(bytes).map_err(|all| one_per_line(&all))
    }

    fn read(bytes: &[u8]) -> Result<ConfigFile, Vec<Problem>> {
        let text = encoding::decode(bytes).map_err(|it| vec![it])?;
        let mut document = Document::parse(&text).map_err(|it| vec![it])?;
        let lines = document.lines();
        let line = |key: &str| lines.get(key).copied();
        // Guessing the encoding of a path could name another directory.
        if let Some(key) = document.undecoded().filter(|_| str::from_utf8(bytes).is_err()) {
            let what = located(line(&key), "the value is not UTF-8 (Latin-1?)");
            return Err(vec![Problem::new(what, "save the file as UTF-8")]);
        }
        let mut skipped = Vec::new();
        if document.remove("peer") {
            skipped.push(Finding {
                line: line("peer"),
                what: "[[peer]] is ignored".into(),
                consequence: "a node knows only the members of a cluster that it has founded or joined",
                hint:
                    "give `dunlin cluster init` on one node; `dunlin cluster token` there prints the `dunlin join` for \
                       each other one; then remove [[peer]]"
                        .into(),
            });
        }
        let (config, mut unknown) = document.read::<NodeConfig>(values::hint_for);
        unknown.sort_by_key(|unknown| line(&unknown.key));
        let mut errors = Vec::new();
        for unknown in unknown {
            let line = line(&unknown.key);
            // Version 0.1.0 starts with such keys, and an upgrade must not stop a node.
            match unknown.key.starts_with("limits.") {
                true => skipped.push(Finding {
                    line,
                    what: unknown.what,
                    consequence: "it is ignored, and limits nothing",
                    hint: unknown.hint,
                }),
                false => errors.push(Problem::new(located(line, &unknown.what), unknown.hint)),
            }
        }
        let checked = config.and_then(|config| match check(&config) {
            Ok(()) => Ok(config),
            Err((key, problem)) => Err(Problem {
                what: located(line(key), &problem.what),
                ..problem
            }),
        });
        match checked {
            Ok(config) if errors.is_empty() => Ok(ConfigFile { config, skipped, lines }),
            checked => {
                errors.extend(checked.err());
                Err(errors)
            }
        }
    }

    /// A finding about a key, such as `network.gateway`, or about an item of a list, such as `shared.0`.
    pub fn finding(&self, key: &str, what: String, consequence: &'static str, hint: &str) -> Finding {
        let outer = || self.lines.get(key.rsplit_once('.')?.0);
        Finding {
            line: self.lines.get(key).or_else(outer).copied(),
            what,
            consequence,
            hint: hint.into(),
        }
    }
}

/// Checks the values that no daemon can work with. The error has the key or section.
fn check(config: &NodeConfig) -> Result<(), (&'static str, Problem)> {
    let NodeConfig { modulus, slot, .. } = *config;
    if modulus == 0 || modulus > 1024 {
        return Err((
            "modulus",
            format!("modulus = {modulus} is not between 1 and 1024").into(),
        ));
    }
    if slot >= modulus && !Slot(slot).is_witness() {
        return Err((
            "slot",
            format!("slot = {slot} is not below the modulus {modulus}").into(),
        ));
    }
    config.cpu.check().map_err(|why| ("cpu.hide", why))?;
    let network = config.network.as_ref().map_or(Ok(()), |network| network.check(config));
    network.map_err(|why| ("network", format!("in [network], {why}").into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "cluster = 'c'\nname = 'n1'\nslot = 1\nlisten = '10.0.0.1'\nstate_dir = '/run/dunlin'\n";
    const NETWORK: &str = "[network]\ninside = '10.9.9.9'\ninside6 = 'fd00::9'\n";

    fn with(rest: &str) -> Result<ConfigFile, String> {
        ConfigFile::parse(format!("{GOOD}{rest}").as_bytes())
    }

    #[test]
    fn every_unknown_key_is_named_with_its_line() {
        let error = with(&format!(
            "shard = []\n{NETWORK}tunel = true\nshared = ['/srv']\n[limit]\n"
        ))
        .unwrap_err();
        let lines: Vec<&str> = error.lines().collect();
        assert_eq!(lines.len(), 4, "{error}");
        assert!(lines[0].starts_with("line 6: unknown key `shard`") && lines[0].contains("`shared`"));
        assert!(lines[1].starts_with("line 10: unknown key `network.tunel`") && lines[1].contains("`tunnel`"));
        assert!(lines[2].starts_with("line 11: unknown key `network.shared`; hint: move it above"));
        assert!(lines[3].starts_with("line 12: unknown key `limit`"), "{error}");
    }

    #[test]
    fn unknown_limits_are_skipped_and_the_others_hold() {
        let file = with("[limits]\nmemory = '1G'\nmemory_bytes = '1.5G'\ncpus = 2\n[limits.io]\na = 1\n").unwrap();
        assert_eq!(file.config.limits.memory_bytes, Some(3 << 29));
        let skipped: Vec<String> = file.skipped.iter().map(Finding::located).collect();
        let expected = [
            "line 7: unknown key `limits.memory`",
            "line 9: unknown key `limits.cpus`",
            "line 10: unknown key `limits.io`",
        ];
        assert_eq!(skipped, expected);
        assert_eq!(with("limits.io.a = 1").unwrap().skipped.len(), 1);
        assert!(with("limits.cpu_percent.a = 1").is_err());
    }

    #[test]
    fn a_wrong_value_is_named_with_its_line() {
        assert!(with("modulus = 0").unwrap_err().starts_with("line 6: modulus = 0"));
        let error = with("[limits]\nmemory_bytes = '1,5G'").unwrap_err();
        assert!(
            error.starts_with("line 7, `memory_bytes = '1,5G'`: a size is"),
            "{error}"
        );
        let error = with("network.inside = '10.9.9.9'").unwrap_err();
        assert!(
            error.starts_with("line 6") && error.ends_with("missing key `inside6`"),
            "{error}"
        );
        assert_eq!(ConfigFile::parse(b"name = 'n1'").unwrap_err(), "missing key `cluster`");
        assert!(with("shared = '/srv'").unwrap_err().contains("expected a list"));
        assert!(!with("\u{1b}[31m = 1").unwrap_err().contains('\u{1b}'));
    }

    #[test]
    fn a_hint_stays_apart_from_the_quoted_line() {
        let all = ConfigFile::read(format!("{GOOD}drain_seconds = 601 # a; hint: b").as_bytes()).unwrap_err();
        assert!(all[0].what.ends_with("b`: drain_seconds is 601"), "{all:?}");
        assert_eq!(all[0].hint, values::hint_for("drain_seconds"));
    }

    #[test]
    fn a_list_of_peers_is_skipped_with_the_way_to_a_cluster() {
        let file = with("[[peer]]\nname = 'n2'\nslot = 2\naddress = '10.0.0.2:7117'\n[[peer]]\nname = 'n3'\n").unwrap();
        assert_eq!(file.config, with("").unwrap().config);
        let [peer] = &file.skipped[..] else { panic!("{file:?}") };
        assert_eq!(peer.line, Some(6));
        assert!(peer.hint.contains("dunlin cluster init") && peer.hint.contains("dunlin join"));
    }

    #[test]
    fn latin_1_is_read_in_a_comment_and_refused_in_a_value() {
        let parse = |rest: &[u8]| ConfigFile::parse(&[GOOD.as_bytes(), rest].concat());
        assert_eq!(parse(b"# f\xfcr alle\n").unwrap().config, with("").unwrap().config);
        let error = parse(b"shared = [\n'/srv',\n'/b\xfcro']\n").unwrap_err();
        assert!(
            error.starts_with("line 8: the value is not UTF-8 (Latin-1?)"),
            "{error}"
        );
    }
}
