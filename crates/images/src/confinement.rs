//! The capabilities and the seccomp filter that podman gives a container by default.

use crate::stored::read_json;
use base64::prelude::{BASE64_STANDARD, Engine};
use dunlin_proto::problem::Problem;
use serde_json::{Value, json};
use std::io;
use std::path::Path;

/// Those of a container that names no others.
pub const CAPABILITIES: [&str; 11] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_NET_BIND_SERVICE",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];
/// The first that exists counts.
const PROFILES: [&str; 2] = ["/etc/containers/seccomp.json", "/usr/share/containers/seccomp.json"];

/// The seccomp filter of containers. Its compilation takes half of crun's time, so later starts reuse the code.
#[derive(Debug, Clone, Default)]
pub struct SeccompFilter {
    rules: Value,
    code: Option<String>,
}

impl SeccompFilter {
    /// Reads the profile again. The code is kept if that is unchanged.
    pub fn current(&self) -> io::Result<SeccompFilter> {
        let rules = seccomp()?;
        Ok(SeccompFilter {
            code: self.code.clone().filter(|_| rules == self.rules),
            rules,
        })
    }

    /// Takes the code from crun's state directory of a container that has this filter.
    pub fn compiled(self, state: &Path) -> SeccompFilter {
        let code = std::fs::read(state.join("seccomp.bpf"))
            .ok()
            .filter(|it| !it.is_empty());
        SeccompFilter {
            code: code.map(|it| BASE64_STANDARD.encode(it)),
            ..self
        }
    }

    pub(crate) fn add_to(&self, configuration: &mut Value) {
        configuration["linux"]["seccomp"] = self.rules.clone();
        if let Some(code) = &self.code {
            configuration["annotations"]["run.oci.seccomp_bpf_data"] = code.as_str().into();
        }
    }
}

/// The machine's profile, in the form of the runtime specification. That has no rules with conditions.
fn seccomp() -> io::Result<Value> {
    let missing = || {
        io::Error::other(Problem::new(
            format!("{} is missing", PROFILES[1]),
            "apt install golang-github-containers-common",
        ))
    };
    let profile = read_json(
        PROFILES
            .iter()
            .map(Path::new)
            .find(|it| it.exists())
            .ok_or_else(missing)?,
    )?;
    let rules = items(&profile["syscalls"]).iter().filter(|it| applies(it));
    let mut filter = only(&profile, &["defaultAction", "defaultErrnoRet"]);
    filter["architectures"] = json!(["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]);
    filter["syscalls"] = rules
        .map(|it| only(it, &["names", "action", "errnoRet", "args"]))
        .collect();
    Ok(filter)
}

fn applies(rule: &Value) -> bool {
    let (has, is_here) = (
        |it: &Value| CAPABILITIES.iter().any(|own| it == own),
        |all: &[Value]| all.iter().any(|it| it == "amd64"),
    );
    let [(needed, machines), (barred, others)] =
        ["includes", "excludes"].map(|key| (items(&rule[key]["caps"]), items(&rule[key]["arches"])));
    needed.iter().all(has) && (machines.is_empty() || is_here(machines)) && !barred.iter().any(has) && !is_here(others)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn only(object: &Value, keys: &[&str]) -> Value {
    keys.iter()
        .map(|key| (*key, object[key].clone()))
        .filter(|it| !it.1.is_null())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_applies_by_the_capabilities_and_the_machine() {
        assert!(applies(&json!({})));
        for (condition, is_met) in [
            (json!({"caps": ["CAP_SYS_CHROOT"]}), true),
            (json!({"caps": ["CAP_SYS_ADMIN"]}), false),
            (json!({"arches": ["amd64", "x32"]}), true),
            (json!({"arches": ["arm64"]}), false),
        ] {
            assert_eq!(applies(&json!({"includes": condition})), is_met, "{condition}");
            assert_eq!(applies(&json!({"excludes": condition})), !is_met, "{condition}");
        }
    }
}
