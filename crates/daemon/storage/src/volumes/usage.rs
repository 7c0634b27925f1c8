//! Tells whether this node uses the view of a volume in a way that its server does not see.

use super::Volumes;
use crate::roots::VolumeMount;
use dunlin_files::local::watched_by;
use dunlin_sys::holders;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Whether one of these processes has a directory, a watch, a socket or a part of the view as a mount. The server knows of its open files.
pub(super) fn is_view_in_use(volume: &VolumeMount, init: i32, mut hosts: impl Iterator<Item = i32>) -> bool {
    let (sockets, below) = (
        ProcDir::process(init).bytes("net/unix").unwrap_or_default(),
        volume.path.join(""),
    );
    let below = [b" ", below.as_os_str().as_bytes()].concat();
    let is_of_view = |file: holders::FileId| file.0 == volume.mounted.device;
    let mut namespaces = BTreeSet::new();
    let uses = |host| {
        let dir = ProcDir::process(host);
        let listed = namespaces
            .insert(dir.link("ns/mnt").ok())
            .then(|| dir.bytes("mountinfo").ok())
            .flatten();
        let is_part = |it: MountInfo| it.device == volume.mounted.device && it.top != Path::new("/");
        let links = ["cwd", "root"].map(|it| holders::identify(dir.path(it)));
        let held = holders::descriptors(host).flat_map(|it| watched_by(&it).into_iter().chain([it.file]));
        links.into_iter().flatten().chain(held).any(is_of_view)
            || mounts::parse(&listed.unwrap_or_default()).any(is_part)
    };
    sockets.windows(below.len()).any(|it| it == below) || hosts.any(uses)
}

impl Volumes {
    /// Whether a file of the view is watched for a program whose inotify instance is relayed, or that is arriving.
    pub(super) fn has_hidden_watch(&self, volume: &VolumeMount) -> bool {
        let arriving = self.tasks.hidden.arriving().into_iter();
        let blanks = arriving.filter_map(|pid| self.tasks.nest.host_pid(pid).ok()?);
        let mut hosts = std::iter::once(std::process::id() as i32).chain(blanks);
        hosts.any(|host| has_watch(host, volume.mounted.device))
    }
}

/// Whether the process with this PID on the machine watches a file on this device.
pub(super) fn has_watch(host: i32, device: u64) -> bool {
    holders::descriptors(host)
        .flat_map(|it| watched_by(&it))
        .any(|it| it.0 == device)
}
