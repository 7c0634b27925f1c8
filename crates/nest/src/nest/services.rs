//! The control groups of services. They are behind the fence, so a service stops before another node starts it.

use super::Nest;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

const PREFIX: &str = "service-";
/// How long killed processes may take to end.
const END_WITHIN: Duration = Duration::from_secs(5);

impl Nest {
    /// Kills what is left of the service with this number, and returns `cgroup.procs` of its empty group. A process that has
    /// taken part in a move is not in the group any more.
    pub fn renew_service_group(&self, service: u64) -> io::Result<OwnedFd> {
        let (group, began) = (self.entangled()?.join(format!("{PREFIX}{service:x}")), Instant::now());
        fs::create_dir_all(&group)?;
        while !fs::read_to_string(group.join("cgroup.procs"))?.is_empty() {
            if began.elapsed() > END_WITHIN {
                return Err(io::Error::other("processes of its last start do not end"));
            }
            fs::write(group.join("cgroup.kill"), "1")?;
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(File::options().write(true).open(group.join("cgroup.procs"))?.into())
    }

    /// Removes the empty groups of the services that are not wanted.
    pub fn remove_service_groups(&self, is_wanted: impl Fn(u64) -> bool) {
        for entry in self.entangled().and_then(fs::read_dir).into_iter().flatten().flatten() {
            let number = |name: &str| u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok();
            if entry
                .file_name()
                .to_str()
                .and_then(number)
                .is_some_and(|it| !is_wanted(it))
            {
                // It fails while the group has processes.
                let _ = fs::remove_dir(entry.path());
            }
        }
    }
}
