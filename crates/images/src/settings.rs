//! Reads the configuration of an image. See config.md and conversion.md of the OCI image specification.

use crate::users::{self, User};
use dunlin_proto::control::HealthOptions;
use dunlin_proto::signals;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// What a container has unless its image sets it. crun adds HOME, from the container's /etc/passwd.
const DEFAULT_ENV: [&str; 2] = [
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "TERM=xterm",
];
/// Docker's defaults.
const DEFAULT_PAUSE: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: u32 = 3;
/// An image's times are cut to this, so that no sum of them overflows.
const LONGEST_PAUSE: Duration = Duration::from_secs(365 * 24 * 3600);

/// What starts in a container. The names are those of the OCI runtime specification.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Process {
    #[serde(default)]
    pub(crate) args: Vec<String>,
    #[serde(default)]
    pub(crate) env: Vec<String>,
    pub(crate) cwd: String,
    pub(crate) user: User,
}

impl Process {
    /// Takes each `KEY=VALUE` in place of an earlier value.
    pub(crate) fn set_variables(&mut self, variables: Vec<String>) {
        self.env.extend(variables);
        self.env = last_of_each_key(std::mem::take(&mut self.env));
    }
}

/// Drops each `KEY=VALUE` whose key comes again. The others keep their order.
pub fn last_of_each_key<T: AsRef<[u8]>>(mut variables: Vec<T>) -> Vec<T> {
    let mut keys = HashSet::new();
    variables.reverse();
    variables.retain(|variable| {
        let key = variable.as_ref().split(|byte| *byte == b'=').next();
        keys.insert(key.map(<[u8]>::to_vec))
    });
    variables.reverse();
    variables
}

/// What an image says beside its process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// As the image writes it.
    pub stop_signal: Option<String>,
    /// The absolute paths of its `VOLUME`s.
    pub volumes: Vec<String>,
    /// The ports that it exposes, such as `80/tcp`.
    pub ports: Vec<String>,
    /// Its `HEALTHCHECK`.
    pub health_check: Option<HealthCheck>,
}

/// A command that tells whether a container works.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// The pause between two checks.
    pub interval: Duration,
    /// A check that takes longer has failed.
    pub timeout: Duration,
    /// For so long after the container's start, failures do not count.
    pub start_period: Duration,
    /// So many failures in a row make the container unhealthy.
    pub retries: u32,
}

impl Settings {
    pub(crate) fn of(config: &Value, health_check: Option<HealthCheck>) -> Settings {
        let keys = |name: &str| config["config"][name].as_object().into_iter().flat_map(|it| it.keys());
        let with_protocol = |port: &String| match port.contains('/') {
            true => port.clone(),
            false => format!("{port}/tcp"),
        };
        Settings {
            stop_signal: text(config, "StopSignal").map(String::from),
            volumes: keys("Volumes").map(|it| absolute(it)).collect(),
            ports: keys("ExposedPorts").map(with_protocol).collect(),
            health_check: health_check.or_else(|| HealthCheck::of(config)),
        }
    }

    /// The number of the stop signal. `None` also if there is no such signal.
    pub fn stop_number(&self) -> Option<i32> {
        signals::parse(self.stop_signal.as_ref()?).ok().filter(|it| *it > 0)
    }
}

impl HealthCheck {
    /// The check of a run: that of its image, if any, with what the options change.
    pub fn chosen(of_image: Option<HealthCheck>, options: &HealthOptions) -> Option<HealthCheck> {
        let base = of_image.unwrap_or(HealthCheck {
            argv: Vec::new(),
            interval: DEFAULT_PAUSE,
            timeout: DEFAULT_PAUSE,
            start_period: Duration::ZERO,
            retries: DEFAULT_RETRIES,
        });
        let time = |chosen: Option<Duration>, other| {
            chosen
                .filter(|time| !time.is_zero())
                .unwrap_or(other)
                .min(LONGEST_PAUSE)
        };
        let check = HealthCheck {
            argv: options.argv.clone().unwrap_or(base.argv),
            interval: time(options.interval, base.interval),
            timeout: time(options.timeout, base.timeout),
            start_period: time(options.start_period, base.start_period),
            retries: options.retries.filter(|retries| *retries > 0).unwrap_or(base.retries),
        };
        (!check.argv.is_empty()).then_some(check)
    }

    /// The OCI specification only reserves the field. Docker gives its times in nanoseconds, with 0 for the default.
    pub(crate) fn of(config: &Value) -> Option<HealthCheck> {
        let check = &config["config"]["Healthcheck"];
        let test: Vec<String> = serde_json::from_value(check["Test"].clone()).ok()?;
        let argv = match test.split_first()? {
            (_, []) => return None,
            (kind, words) if kind == "CMD" => words.into(),
            (kind, words) if kind == "CMD-SHELL" => vec!["/bin/sh".into(), "-c".into(), words.join(" ")],
            _ => return None,
        };
        let number = |name: &str| check[name].as_u64().filter(|it| *it > 0);
        let time = |name| number(name).map(|it| Duration::from_nanos(it).min(LONGEST_PAUSE));
        Some(HealthCheck {
            argv,
            interval: time("Interval").unwrap_or(DEFAULT_PAUSE),
            timeout: time("Timeout").unwrap_or(DEFAULT_PAUSE),
            start_period: time("StartPeriod").unwrap_or_default(),
            retries: number("Retries").map_or(DEFAULT_RETRIES, |it| it.try_into().unwrap_or(u32::MAX)),
        })
    }
}

/// The process that an image starts, and its entry point. `root` has the image's files.
pub(crate) fn process(config: &Value, root: &File) -> io::Result<(Process, Vec<String>)> {
    let list = |name: &str| {
        serde_json::from_value::<Option<Vec<String>>>(config["config"][name].clone()).map(Option::unwrap_or_default)
    };
    let entry_point = list("Entrypoint")?;
    let args = [&entry_point[..], &list("Cmd")?].concat();
    let mut process = Process {
        args: if args.is_empty() { vec!["sh".into()] } else { args },
        env: DEFAULT_ENV.map(String::from).into(),
        cwd: absolute(text(config, "WorkingDir").unwrap_or_default()),
        user: users::resolve(root, text(config, "User").unwrap_or_default())?,
    };
    process.set_variables(list("Env")?);
    Ok((process, entry_point))
}

fn text<'a>(config: &'a Value, name: &str) -> Option<&'a str> {
    config["config"][name].as_str().filter(|it| !it.is_empty())
}

/// The path from the root directory, without dots.
fn absolute(path: &str) -> String {
    let mut whole = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => whole.push(name),
            Component::ParentDir => drop(whole.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    whole.to_string_lossy().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_last_value_of_each_key_counts() {
        let variables = vec!["A=1", "AB=2", "B=x=y", "A=", "B=x=z"];
        assert_eq!(last_of_each_key(variables), ["AB=2", "A=", "B=x=z"]);

        let twice = (0..100_000).map(|number| format!("KEY{}={number}", number % 50_000));
        let twice = Vec::from_iter(twice);
        assert!(last_of_each_key(twice.clone()) == twice[50_000..]);
    }

    #[test]
    fn the_settings_are_read_as_docker_writes_them() {
        let config = json!({"config": {
            "StopSignal": "SIGRTMIN+3",
            "Volumes": {"/data/": {}, "../var/./lib": {}},
            "ExposedPorts": {"53/udp": {}, "80": {}},
            "Healthcheck": {"Test": ["CMD-SHELL", "test -e /up"], "Interval": 5_000_000_000u64, "Timeout": 0},
        }});
        let settings = Settings::of(&config, None);
        assert_eq!(settings.stop_number(), Some(37));
        assert_eq!(settings.volumes, ["/var/lib", "/data"]);
        assert_eq!(settings.ports, ["53/udp", "80/tcp"]);
        let check = settings.health_check.unwrap();
        assert_eq!(check.argv, ["/bin/sh", "-c", "test -e /up"]);
        assert_eq!(
            (check.interval.as_secs(), check.timeout.as_secs(), check.retries),
            (5, 30, 3)
        );
        for test in [json!(["NONE"]), json!([]), json!(["CMD"]), json!(null)] {
            let config = json!({"config": {"Healthcheck": {"Test": test}, "Volumes": null, "StopSignal": ""}});
            assert_eq!(Settings::of(&config, None), Settings::default());
        }
    }
}
