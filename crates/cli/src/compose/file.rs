//! A project, as Compose prints it. Each part keeps the keys that dunlin does not know, so that none is dropped unnoticed.

use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// The keys that no field has taken.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub struct Rest(BTreeMap<String, Value>);

impl Rest {
    /// Those that ask for something, and are not `ignored`.
    pub fn keys<'a>(&'a self, ignored: &'a [&str]) -> impl Iterator<Item = &'a str> {
        let asks = self
            .0
            .iter()
            .filter(|(key, value)| !key.starts_with("x-") && !is_empty(value));
        asks.map(|(key, _)| key.as_str()).filter(|key| !ignored.contains(key))
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Bool(true) | Value::Number(_) | Value::String(_) => false,
    }
}

/// A number or a text. The versions of Compose differ in which they print.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
pub enum Scalar {
    Number(serde_json::Number),
    Text(String),
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scalar::Number(number) => number.fmt(f),
            Scalar::Text(text) => text.fmt(f),
        }
    }
}

impl Scalar {
    /// The digits of a file mode.
    pub fn octal(&self) -> String {
        match self {
            Scalar::Number(number) => format!("{:o}", number.as_u64().unwrap_or(u64::MAX)),
            Scalar::Text(text) => text.clone(),
        }
    }
}

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ComposeFile {
    pub name: String,
    #[serde(deserialize_with = "or_default")]
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, Content>,
    pub configs: BTreeMap<String, Content>,
    #[serde(rename = "x-dunlin")]
    pub extension: Extension,
    #[serde(flatten)]
    pub rest: Rest,
}

impl ComposeFile {
    /// Whether another service waits until this one has completed.
    pub fn is_job(&self, name: &str) -> bool {
        let mut dependencies = self.services.values().filter_map(|other| other.depends_on.get(name));
        dependencies.any(|dependency| dependency.condition == Condition::Completed)
    }
}

/// What the file says to dunlin alone.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Extension {
    pub copies: Option<Scalar>,
    pub volume_size: Option<Scalar>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Network {
    pub name: String,
    pub internal: bool,
    pub driver: Option<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Volume {
    pub name: String,
    pub external: bool,
    pub driver: Option<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// A secret or a config.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Content {
    pub file: Option<String>,
    pub environment: Option<String>,
    pub content: Option<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    pub image: Option<String>,
    pub build: Option<Build>,
    pub pull_policy: Option<String>,
    pub platform: Option<String>,
    pub container_name: Option<String>,
    pub command: Option<Vec<String>>,
    pub entrypoint: Option<Vec<String>>,
    pub environment: BTreeMap<String, Option<String>>,
    pub working_dir: Option<String>,
    pub user: Option<String>,
    pub group_add: Vec<Scalar>,
    pub tty: bool,
    pub init: bool,
    pub restart: Option<String>,
    pub stop_signal: Option<String>,
    pub stop_grace_period: Option<String>,
    pub depends_on: BTreeMap<String, Dependency>,
    pub healthcheck: Option<Healthcheck>,
    pub hostname: Option<String>,
    pub network_mode: Option<String>,
    pub networks: BTreeMap<String, Option<Attachment>>,
    pub links: Vec<String>,
    pub extra_hosts: Vec<String>,
    pub ports: Vec<Port>,
    pub sysctls: BTreeMap<String, Scalar>,
    pub volumes: Vec<Mount>,
    pub tmpfs: Vec<String>,
    pub secrets: Vec<Grant>,
    pub configs: Vec<Grant>,
    pub read_only: bool,
    pub shm_size: Option<Scalar>,
    pub mem_limit: Option<Scalar>,
    pub cpus: Option<Scalar>,
    pub pids_limit: Option<Scalar>,
    pub ulimits: BTreeMap<String, Ulimit>,
    pub deploy: Deploy,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub security_opt: Vec<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Build {
    pub context: String,
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub args: BTreeMap<String, Option<String>>,
    pub target: Option<String>,
    pub network: Option<String>,
    pub no_cache: bool,
    pub pull: bool,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub condition: Condition,
    pub required: Option<bool>,
    /// Whether the service starts again when this one is replaced.
    pub restart: bool,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Condition {
    #[default]
    #[serde(rename = "service_started")]
    Started,
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    Completed,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    pub test: Vec<String>,
    pub disable: bool,
    pub interval: Option<String>,
    pub timeout: Option<String>,
    pub start_period: Option<String>,
    pub retries: Option<u32>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// The place of a service in a network.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Attachment {
    pub aliases: Vec<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Port {
    pub target: u32,
    pub published: Option<Scalar>,
    pub host_ip: Option<String>,
    pub protocol: Option<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Mount {
    #[serde(rename = "type")]
    pub kind: String,
    pub source: Option<String>,
    pub target: String,
    pub read_only: bool,
    pub bind: Rest,
    pub volume: Rest,
    pub tmpfs: Memory,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Memory {
    pub size: Option<Scalar>,
    pub mode: Option<Scalar>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// A secret or a config, as one service gets it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Grant {
    pub source: String,
    pub target: Option<String>,
    pub uid: Option<Scalar>,
    pub gid: Option<Scalar>,
    pub mode: Option<Scalar>,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum Ulimit {
    Single(i64),
    Both {
        #[serde(default)]
        soft: i64,
        #[serde(default)]
        hard: i64,
    },
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Deploy {
    pub replicas: Option<u32>,
    pub resources: Resources,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub limits: ResourceLimits,
    #[serde(flatten)]
    pub rest: Rest,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ResourceLimits {
    pub cpus: Option<Scalar>,
    pub memory: Option<Scalar>,
    pub pids: Option<Scalar>,
    #[serde(flatten)]
    pub rest: Rest,
}
