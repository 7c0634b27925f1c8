//! The options of a health check.

use clap::Args;
use dunlin_proto::control::HealthOptions;
use std::time::Duration;

/// Under this name, clap does not take it for a repeatable option.
type Words = Vec<String>;

#[derive(Debug, Default, Args)]
pub struct HealthArgs {
    /// Check the health of a service or a container by this line for its shell, or by a JSON array of words [default: the image's]
    #[arg(long, value_name = "COMMAND", value_parser = command, conflicts_with = "no_healthcheck")]
    health_cmd: Option<Words>,
    /// The pause between two checks, such as 10s [default: the image's, or 30s]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    health_interval: Option<Duration>,
    /// A check that takes longer has failed [default: the image's, or 30s]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    health_timeout: Option<Duration>,
    /// For so long after the start, failed checks do not count [default: the image's, or one interval]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    health_start_period: Option<Duration>,
    /// So many failed checks in a row make it unhealthy [default: the image's, or 3]
    #[arg(long, value_name = "N")]
    health_retries: Option<u32>,
}

/// A line for the shell can begin with `[` too.
fn command(text: &str) -> Result<Words, String> {
    match serde_json::from_str::<Words>(text) {
        Ok(words) if !words.is_empty() => Ok(words),
        Err(_) if !text.trim().is_empty() => Ok(vec!["/bin/sh".into(), "-c".into(), text.into()]),
        Ok(_) | Err(_) => Err("it is empty".into()),
    }
}

impl HealthArgs {
    pub fn resolve(self) -> HealthOptions {
        HealthOptions {
            argv: self.health_cmd,
            interval: self.health_interval,
            timeout: self.health_timeout,
            start_period: self.health_start_period,
            retries: self.health_retries,
        }
    }
}
