//! The control groups of services: one for each instance, on each node that has a process of it. They are behind the fence,
//! so a service stops before another node starts it.

use super::Nest;
use crate::cgroup::{ENTANGLED, with_children};
use dunlin_proto::register::Instance;
use dunlin_sys::procfs::ProcDir;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long killed processes may take to end.
const END_WITHIN: Duration = Duration::from_secs(5);

fn instance_of(group: &Path) -> Option<Instance> {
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
    /// The instance to which a process of this machine belongs.
    pub fn service_of(&self, host: i32) -> Option<Instance> {
        let groups = ProcDir::process(host).text("cgroup").ok()?;
        let group = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::"))?);
        instance_of(group).filter(|_| group.parent().is_some_and(|above| above.ends_with(ENTANGLED)))
    }

    /// Puts an arriving process into the group of its instance.
    pub fn join_service(&self, host: i32, instance: Instance) -> io::Result<()> {
        fs::write(self.service_group(instance)?.join("cgroup.procs"), host.to_string())
    }

    /// Kills what is left of an instance and of the earlier ones, and returns `cgroup.procs` of its empty group.
    pub fn renew_service_group(&self, instance: Instance) -> io::Result<OwnedFd> {
        let mut old = self.service_groups()?;
        old.retain(|(other, _)| other.service == instance.service);
        old.iter().try_for_each(|(_, group)| kill_and_remove(group))?;
        let procs = self.service_group(instance)?.join("cgroup.procs");
        Ok(File::options().write(true).open(procs)?.into())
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

    fn service_group(&self, Instance { service, number }: Instance) -> io::Result<PathBuf> {
        let group = self.entangled()?.join(format!("service-{service:x}-{number}"));
        fs::create_dir_all(&group).map(|()| group)
    }

    fn service_groups(&self) -> io::Result<Vec<(Instance, PathBuf)>> {
        let all = with_children(&self.entangled()?).into_iter();
        Ok(all.filter_map(|group| Some((instance_of(&group)?, group))).collect())
    }
}
