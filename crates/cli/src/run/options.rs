//! The options of `dunlin run` that it shares with podman.

use super::{mounts, ports};
use crate::checkpoints::LeewayArgs;
use crate::exit::{FAILED, Failed, USAGE};
use crate::signals;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use dunlin_proto::control::{CheckpointSchedule, Leeway, RootUse, RunOptions, Tmpfs};
use dunlin_proto::mirrors::MirrorWish;
use dunlin_proto::peer::Starter;
use std::process::Command;
use std::time::Duration;

#[derive(Debug, Default, Args)]
pub struct OptionArgs {
    /// Run it as this user, by name or number; only root may name another [default: the caller, or the image's user]
    #[arg(short, long, value_name = "USER[:GROUP]", value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Replace the image's entry point and command by a program, or by a JSON array of words; '' leaves only CMD
    #[arg(long, value_name = "PROGRAM", requires = "image", value_parser = entry_point)]
    entrypoint: Option<Words>,
    /// Give the container a directory in memory, which is new at each start (repeatable)
    #[arg(long, value_name = "PATH[:OPTIONS]", requires = "image", value_parser = mounts::tmpfs)]
    tmpfs: Vec<Tmpfs>,
    /// Limit the container's /dev/shm to this size, such as 256M [default: half of the node's memory]
    #[arg(long, value_name = "SIZE", requires = "image", value_parser = crate::limits::memory_bytes, allow_hyphen_values = true)]
    shm_size: Option<u64>,
    /// Let --volume take a directory with content below /etc, /usr or /home, which then leaves the machine with the container
    #[arg(long, requires = "image")]
    adopt: bool,
    /// End it by this signal in `dunlin stop`, `dunlin restart` and a shutdown [default: the image's, or TERM]
    #[arg(long, value_name = "SIGNAL", value_parser = stop_signal)]
    stop_signal: Option<i32>,
    /// Kill it if it has not ended so many seconds after that signal, at most 900 [default: 10; 90 with a volume]
    #[arg(long, value_name = "SECONDS", value_parser = crate::stop::kept_seconds, allow_negative_numbers = true)]
    stop_timeout: Option<u32>,
    /// Do not run the image's health check
    #[arg(long, requires = "image")]
    no_healthcheck: bool,
    /// Keep the container from writing anywhere but in its volumes, --tmpfs, /run, /tmp and /var/tmp. Such a service starts on
    /// another node when its own dies
    #[arg(long, requires = "image")]
    read_only: bool,
    /// Give the service a new container at each start, so that it starts on another node when its own dies
    #[arg(long, requires_all = ["image", "restart"], conflicts_with = "read_only")]
    ephemeral: bool,
    /// Open a port of the container's private network at the cluster's addresses, or only at ADDRESS (repeatable)
    #[arg(short, long, value_name = "[ADDRESS:]PORT:PORT[/udp]", requires = "image", value_parser = ports::published)]
    publish: Vec<ports::Range>,
    /// Keep each new --volume on so many nodes. With 2, a service starts on the other copy when its node dies [default: 1]
    #[arg(long, value_name = "N", requires = "volume", value_parser = clap::value_parser!(u8).range(1..=2))]
    copies: Option<u8>,
    /// Reserve so much of both disks for each new volume with 2 copies, such as 50G [default: 10G, or as suits the disks and
    /// its files]
    #[arg(long, value_name = "SIZE", requires = "copies", value_parser = crate::volumes::size, allow_hyphen_values = true)]
    volume_size: Option<u64>,
    /// Show it one instant of this volume with 2 copies, read-only, while other programs go on writing there (repeatable)
    #[arg(long, value_name = "DIR", conflicts_with_all = ["image", "restart", "on", "volume"], value_parser = crate::volumes::directory)]
    snapshot: Vec<String>,
    /// Save it with its volumes so often, such as 10m; if its node dies, it goes on from there on another one
    #[arg(long, value_name = "TIME", requires = "detach", value_parser = humantime::parse_duration)]
    #[arg(conflicts_with_all = ["restart", "tty", "snapshot", "borrow"])]
    checkpoint: Option<Duration>,
    #[command(flatten)]
    leeway: LeewayArgs,
    /// End the program that has this --name, and take over its volumes; if the new one does not get healthy, a service or a container
    /// runs again as it was
    #[arg(long, requires_all = ["name", "detach"])]
    replace: bool,
}

/// Under this name, clap does not take it for a repeatable option.
type Words = Vec<String>;

fn entry_point(text: &str) -> Result<Words, String> {
    match text {
        "" => Ok(Vec::new()),
        _ if text.starts_with('[') => {
            serde_json::from_str(text).map_err(|why| format!("it is no JSON array of strings: {why}"))
        }
        _ => Ok(vec![text.into()]),
    }
}

fn stop_signal(text: &str) -> Result<i32, String> {
    Some(signals::parse(text)?)
        .filter(|it| *it > 0)
        .ok_or("signal 0 ends no program".into())
}

impl OptionArgs {
    /// Those of `dunlin exec`.
    pub fn of_user(user: Option<String>) -> OptionArgs {
        OptionArgs {
            user,
            ..OptionArgs::default()
        }
    }

    /// Whether `--user` is given.
    pub fn names_user(&self) -> bool {
        self.user.is_some()
    }

    /// Also returns the variables that tell a plain program who its user is.
    pub fn resolve(self, is_container: bool) -> Result<(RunOptions, Vec<Vec<u8>>), Failed> {
        let (user, of_machine) = if is_container {
            (self.user, None)
        } else {
            (None, self.user)
        };
        let (starter, variables) = of_machine.map(|it| account(&it)).transpose()?.unzip();
        if self.volume_size.is_some() && self.copies != Some(2) {
            let message = "only a volume with two copies has a size\nhint: add --copies 2, or leave --volume-size out";
            return Err(Failed::new(USAGE, message));
        }
        let leeway = Leeway::from(self.leeway);
        if self.checkpoint.is_none() && leeway != Leeway::default() {
            let message = "--repeat-writes and --lose-writes are about checkpoints\nhint: add --checkpoint TIME";
            return Err(Failed::new(USAGE, message));
        }
        let options = RunOptions {
            checkpoints: self.checkpoint.map(|interval| CheckpointSchedule { interval, leeway }),
            published: is_container.then(|| self.publish.concat()),
            health: Default::default(),
            kept: Default::default(),
            stop_signal: self.stop_signal,
            stop_seconds: self.stop_timeout,
            starter,
            replaces: self.replace,
            user,
            entry_point: self.entrypoint,
            read_only: Default::default(),
            binds: Default::default(),
            adopts: self.adopt,
            snapshots: self.snapshot,
            mirror: (self.copies == Some(2)).then_some(MirrorWish {
                bytes: self.volume_size,
            }),
            tmpfs: self.tmpfs,
            shm_bytes: self.shm_size,
            skips_health_check: self.no_healthcheck,
            root: match (self.read_only, self.ephemeral) {
                (true, _) => RootUse::ReadOnly,
                (false, true) => RootUse::Ephemeral,
                (false, false) => RootUse::Kept,
            },
        };
        Ok((options, variables.unwrap_or_default()))
    }
}

/// Finds `USER[:GROUP]` on this machine. getent(1) and id(1) also know the users of a directory service.
fn account(wanted: &str) -> Result<(Starter, Vec<Vec<u8>>), Failed> {
    let (user, group) = wanted.split_once(':').unwrap_or((wanted, ""));
    let entry = |database: &str, key: &str| -> Result<(Vec<String>, u32), Failed> {
        let line = if key.is_empty() {
            String::new()
        } else {
            output(&["getent", "--", database, key])?
        };
        let fields = Vec::from_iter(line.trim_end().split(':').map(String::from));
        let number = key.parse().ok().or_else(|| fields.get(2)?.parse().ok());
        let unknown =
            || format!("--user {wanted}: this machine has no {key:?} in its {database}\nhint: give a name or a number");
        Ok((fields, number.ok_or_else(|| Failed::new(USAGE, unknown()))?))
    };
    let (fields, uid) = entry("passwd", user)?;
    let (mut gid, mut groups, mut variables) = (uid, Vec::new(), Vec::new());
    if let [name, _, _, primary, _, home, ..] = &fields[..] {
        gid = primary.parse().unwrap_or(gid);
        let all = output(&["id", "-G", "--", name])?;
        groups.extend(all.split_whitespace().filter_map(|it| it.parse::<u32>().ok()));
        variables.extend(
            [
                format!("HOME={home}"),
                format!("USER={name}"),
                format!("LOGNAME={name}"),
            ]
            .map(Vec::from),
        );
    }
    if !group.is_empty() {
        (gid, groups) = (entry("group", group)?.1, Vec::new());
    }
    Ok((Starter { uid, gid, groups }, variables))
}

/// It is empty if the tool finds nothing.
fn output(words: &[&str]) -> Result<String, Failed> {
    let done = Command::new(words[0]).args(&words[1..]).output();
    let done = done.map_err(|error| Failed::new(FAILED, format!("--user needs {}: {error}", words[0])))?;
    Ok(String::from_utf8_lossy(&done.stdout).into())
}
