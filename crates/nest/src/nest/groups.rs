//! Puts processes into the control groups of their runs. See docs/design/limits.md.

use super::Nest;
use super::lease::is_closed;
use super::services::{group_name, instance_of};
use crate::cgroup::{self, ENTANGLED, ForeignGroups, LimitedGroup, quota_of};
use dunlin_proto::control::Quota;
use dunlin_proto::register::Instance;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// The control groups that a process inherits, and keeps in a move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grouping {
    /// The limits of its run.
    pub quota: Option<Quota>,
    /// The start of a service to which it belongs.
    pub service: Option<Instance>,
}

impl Nest {
    /// The groups of a process of this machine. One that has ended has none.
    pub fn grouping_of(&self, host: i32) -> io::Result<Grouping> {
        let dir = ProcDir::process(host);
        let groups = match dir.text("cgroup") {
            Err(_) if !dir.path("cgroup").exists() => String::new(),
            text => text?,
        };
        let group = Path::new(
            groups
                .lines()
                .find_map(|line| line.strip_prefix("0::"))
                .unwrap_or_default(),
        );
        Ok(Grouping {
            quota: group.ancestors().find_map(quota_of),
            service: instance_of(group).filter(|_| group.parent().is_some_and(|above| above.ends_with(ENTANGLED))),
        })
    }

    /// The groups of a process with a PID namespace or a root mount of its own that dunlin has not made. `None` if there are none.
    pub fn foreign_groups(&self, host: i32) -> Option<ForeignGroups> {
        let (dir, init) = (ProcDir::process(host), ProcDir::process(self.init_pid()));
        let has_own = |entry| dir.link(entry).ok() != init.link(entry).ok();
        let root = |of: &ProcDir| mounts::parse(&of.bytes("mountinfo").ok()?).find(|it| it.point.parent().is_none());
        let has_own_root = || {
            root(&dir).zip(root(&init)).is_some_and(|(own, nests)| {
                let is_file_view = own.kind == "fuse.dunlin" && own.top.parent().is_none() && !has_own("ns/ipc");
                !is_file_view && (own.device, own.top) != (nests.device, nests.top)
            })
        };
        (has_own("ns/pid") || has_own("ns/mnt") && has_own_root()).then_some(())?;
        Some(ForeignGroups::of(
            &ProcDir::own().text("mountinfo").ok()?,
            &dir.text("cgroup").ok()?,
            &init.text("cgroup").ok()?,
        ))
        .filter(|it| !it.is_empty())
    }

    /// The groups that a process gets in a move. They have the limits of its [foreign](Nest::foreign_groups) ones too.
    pub fn grouping_for_move(&self, host: i32) -> io::Result<Grouping> {
        let own = self.grouping_of(host)?;
        Ok(Grouping {
            quota: self.foreign_groups(host).map_or(own.quota, |it| it.narrow(own.quota)),
            ..own
        })
    }

    /// Puts a process behind the fence, because other nodes know of it. Its later children are there, too.
    pub fn entangle(&self, host: i32) -> io::Result<()> {
        let _turn = lock(&self.0.regrouping);
        let Grouping { quota, service: None } = self.grouping_of(host)? else {
            return Ok(());
        };
        match cgroup::enter(host, &self.fence(quota)?) {
            // There is no fence before the beats begin.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    /// Puts an arriving process, which is behind the fence, into its groups.
    pub fn join(&self, host: i32, grouping: Grouping) -> io::Result<()> {
        let _turn = lock(&self.0.regrouping);
        self.make_groups(grouping, true)?
            .iter()
            .try_for_each(|group| cgroup::enter(host, group))
    }

    /// Takes an arriving process out of the groups that its task has from its maker, unless `grouping` replaces them.
    pub fn leave_inherited(&self, host: i32, grouping: Grouping) -> io::Result<()> {
        let _turn = lock(&self.0.regrouping);
        if grouping == Grouping::default() && self.grouping_of(host)? != grouping {
            cgroup::put(host, &self.fence(None)?)?;
        }
        let limited = grouping.quota.map(|quota| self.limited_group(quota)).transpose()?;
        let [own, inits] = [host, self.init_pid()].map(|it| ProcDir::process(it).text("cgroup"));
        for (hierarchy, group) in cgroup::missing_old(&own?, &inits?)? {
            if !limited
                .iter()
                .flat_map(LimitedGroup::old)
                .any(|it| it.starts_with(hierarchy.mount()))
            {
                cgroup::put(host, &group)?;
            }
        }
        Ok(())
    }

    /// Puts a task into the groups of version 1 that another has had. `others` is the text of that one's `/proc/PID/cgroup`.
    ///
    /// The groups of a run's limits are left out. They can only be emptied if the unified hierarchy lists all their tasks.
    pub fn join_old_groups(&self, host: i32, others: &str) -> io::Result<()> {
        let _turn = lock(&self.0.regrouping);
        let missing = cgroup::missing_old(&ProcDir::process(host).text("cgroup")?, others)?;
        let mut foreign = missing.iter().filter(|(_, group)| quota_of(group).is_none());
        foreign.try_for_each(|(_, group)| cgroup::put(host, group))
    }

    /// Makes the groups of a new program, and opens `cgroup.procs` of each.
    pub fn open_groups(&self, grouping: Grouping) -> io::Result<Vec<OwnedFd>> {
        let open = |group: &PathBuf| Ok(File::options().write(true).open(group.join("cgroup.procs"))?.into());
        self.make_groups(grouping, false)?.iter().map(open).collect()
    }

    /// Makes nothing. Fails with the reason if this nest cannot keep such limits.
    pub fn limited_group(&self, quota: Quota) -> io::Result<LimitedGroup> {
        LimitedGroup::find(&fs::read_to_string("/proc/self/mountinfo")?, &self.group(None)?, quota)
    }

    /// The quotas that have a group here.
    pub fn quotas(&self) -> Vec<Quota> {
        let all = self.cgroup().into_iter().flat_map(cgroup::children);
        all.filter_map(|group| quota_of(&group)).collect()
    }

    /// The group of the nest, or that of a run with limits.
    pub(super) fn group(&self, quota: Option<Quota>) -> io::Result<PathBuf> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the nest has no control group");
        let mut group = self.0.cgroup.clone().ok_or_else(missing)?;
        group.extend(quota.map(LimitedGroup::name));
        Ok(group)
    }

    /// All groups that init freezes.
    pub(super) fn fences(&self) -> io::Result<Vec<PathBuf>> {
        let all = self.quotas().into_iter().map(Some).chain([None]);
        all.map(|quota| Ok(self.group(quota)?.join(ENTANGLED))).collect()
    }

    /// Init closes the nest's fence, and then those that it finds. One that was made later is open, and must stay empty.
    fn fence(&self, quota: Option<Quota>) -> io::Result<PathBuf> {
        let fence = self.group(quota)?.join(ENTANGLED);
        if quota.is_some() && self.is_fenced()? && !is_closed(&fence)? {
            return Err(io::Error::other("this node is cut off from the others"));
        }
        Ok(fence)
    }

    /// Returns one group for each hierarchy in which the process needs one.
    fn make_groups(&self, Grouping { quota, service }: Grouping, is_entangled: bool) -> io::Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        if let Some(quota) = quota {
            let group = self.limited_group(quota)?;
            group.make()?;
            all.extend(group.old().map(PathBuf::from));
        }
        match (service, quota) {
            (Some(instance), _) => {
                let group = self.fence(quota)?.join(group_name(instance));
                fs::create_dir_all(&group)?;
                all.push(group);
            }
            (None, Some(_)) if is_entangled => all.push(self.fence(quota)?),
            (None, Some(_)) => all.push(self.group(quota)?),
            (None, None) => {}
        }
        Ok(all)
    }
}
