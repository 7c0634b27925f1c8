//! The control groups of services: one for each instance, on each node that has a process of it. They are behind the fence,
//! so a service stops before another node starts it.

use super::Nest;
use crate::cgroup::children;
use dunlin_proto::register::Instance;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long killed processes may take to end.
const END_WITHIN: Duration = Duration::from_secs(5);

pub(super) fn group_name(Instance { service, number }: Instance) -> String {
    format!("service-{service:x}-{number}")
}

pub(super) fn instance_of(group: &Path) -> Option<Instance> {
    let (service, number) = group.file_name()?.to_str()?.strip_prefix("service-")?.split_once('-')?;
    Some(Instance {
        service: u64::from_str_radix(service, 16).ok()?,
        number: number.parse().ok()?,
    })
}

fn kill_and_remove(group: &Path) -> io::Result<()> {
    let began = Instant::now();
    while fs::remove_dir(group).is_err() && group.exists() {
        if began.elapsed() > END_WITHIN {
            return Err(io::Error::other("processes of its last start do not end"));
        }
        fs::write(group.join("cgroup.kill"), "1")?;
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

impl Nest {
    /// Kills what is left of an instance and of the earlier ones.
    pub fn end_instances(&self, instance: Instance) -> io::Result<()> {
        let mut old = self.service_groups()?;
        old.retain(|(other, _)| other.service == instance.service);
        old.iter().try_for_each(|(_, group)| kill_and_remove(group))
    }

    /// Kills what the predecessors of these instances have left. Removes the groups of other services, if they are empty.
    pub fn tidy_service_groups(&self, present: &[Instance]) -> io::Result<()> {
        for (instance, group) in self.service_groups()? {
            match present.iter().find(|it| it.service == instance.service) {
                Some(present) if instance.number < present.number => kill_and_remove(&group)?,
                Some(_) => {}
                None => drop(fs::remove_dir(group)),
            }
        }
        Ok(())
    }

    fn service_groups(&self) -> io::Result<Vec<(Instance, PathBuf)>> {
        let all = self.fences()?.into_iter().flat_map(|fence| children(&fence));
        Ok(all.filter_map(|group| Some((instance_of(&group)?, group))).collect())
    }
}
