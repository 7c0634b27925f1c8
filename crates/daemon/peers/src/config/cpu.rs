//! The table `[cpu]` of a node's configuration: what its programs see of the CPU.

use dunlin_proto::problem::Problem;
use dunlin_sys::cpu::{FEATURES, Feature};
use serde::{Deserialize, Serialize};

/// What programs see of the CPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CpuConfig {
    /// Features that new programs should not use, by their names in /proc/cpuinfo. Those that extend one are hidden too.
    #[serde(default)]
    pub hide: Vec<String>,
    /// Whether /proc/cpuinfo shows the flag `constant_tsc`. Programs that see it may take their time from the time stamp
    /// counter, which jumps in a move.
    #[serde(default)]
    pub constant_tsc: bool,
}

impl CpuConfig {
    pub(super) fn is_default(&self) -> bool {
        *self == CpuConfig::default()
    }

    pub(super) fn check(&self) -> Result<(), Problem> {
        let Some(unknown) = self.hide.iter().find(|name| Feature::named(name).is_none()) else {
            return Ok(());
        };
        let known: Vec<&str> = FEATURES.iter().map(|feature| feature.name).collect();
        Err(Problem::new(
            format!("hide under [cpu] has {unknown:?}, which is no feature of a CPU"),
            format!("these are: {}", known.join(" ")),
        ))
    }
}
