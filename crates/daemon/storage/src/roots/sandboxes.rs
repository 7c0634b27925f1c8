//! The roots of processes that have a mount namespace of their own.

use super::{FileRoots, Root, View};
use dunlin_files::control::{FileSet, Order};
use dunlin_process::files::sandbox::{MountTable, NestMounts, Sandbox, Viewers, is_confined};
use dunlin_process::files::{FileRoot, NestFiles, relative};
use dunlin_process::namespaces::may_have;
use dunlin_proto::containers::CONTAINERS;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::users::owner_of;
use dunlin_sys::procfs::{ProcDir, mounts};
use dunlin_sys::rights::Rights;
use dunlin_tasks::processes::census;
use rustix::fs::{AtFlags, StatxFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

const CAP_SYS_ADMIN: u64 = 1 << 21;

impl FileRoots {
    /// The root of the processes with these PIDs on the machine, if one has mounts of its own. For `is_kept`, see
    /// [`FileRoots::of_process`].
    pub fn sandbox_of(self: &Arc<Self>, process_set: &[i32], is_kept: impl Fn(Slot) -> bool) -> Option<Root> {
        self.sandbox(process_set, is_kept, false)
    }

    /// The same for processes that fall asleep. They get the files of this node again.
    pub fn staying_sandbox_of(self: &Arc<Self>, process_set: &[i32]) -> Option<Root> {
        self.sandbox(process_set, |_| false, true)
    }

    fn sandbox(self: &Arc<Self>, process_set: &[i32], is_kept: impl Fn(Slot) -> bool, stays: bool) -> Option<Root> {
        let (link, init) = (|host| ProcDir::process(host).link("ns/mnt").ok(), self.nest.init_pid());
        let nests = link(init)?;
        let each = process_set.iter().filter_map(|host| Some((link(*host)?, *host)));
        let (outside, members): (Vec<_>, Vec<_>) =
            each.partition(|(own, _)| *own == nests || self.view_named(|| Some(own.clone())).is_some());
        let (own, host) = members.first()?;
        let all = census::all(&self.nest).into_iter().map(|it| it.0).chain([init]);
        let mut others = BTreeMap::from_iter(all.filter_map(|host| Some((link(host)?, host))));
        others.remove(own);
        let namespace = File::open(ProcDir::process(*host).path("ns/mnt")).ok()?;
        let owner = Some(owner_of(&namespace).ok()?.metadata().ok()?.ino())
            .filter(|owner| members.iter().any(|it| may_have(it.1, *owner, CAP_SYS_ADMIN)));
        let inner_init = process_set
            .iter()
            .find(|it| ProcDir::process(**it).status().is_ok_and(|it| it.is_inner_init()));
        let viewers = Viewers {
            of_pids: *inner_init.unwrap_or(host),
            first: *host,
        };
        let mut root = self.of_process(outside.first().map_or(*host, |it| it.1), is_kept);
        root.stays = stays;
        let mut sandbox = root
            .with_mounts(|nest| {
                Sandbox::open(
                    namespace.into(),
                    nest,
                    viewers,
                    &Vec::from_iter(others.into_values()),
                    owner,
                )
            })
            .ok()?;
        sandbox.is_alone &= outside.is_empty();
        if sandbox.is_alone {
            root = Root::new(self.clone(), None, None);
        }
        root.stays = stays;
        root.enclose(sandbox);
        Some(root)
    }

    /// Whether a file needs the mounts of a sandbox. See [`is_confined`].
    pub fn confines(&self, file: &OwnedFd) -> io::Result<bool> {
        let (views, machines) = (self.listed_views(), File::open(ProcDir::own().path("ns/mnt"))?);
        let of_views = views.iter().map(|it| it.mounted.namespace.as_fd());
        is_confined(
            file.as_fd(),
            [self.mounts.as_fd(), machines.as_fd()].into_iter().chain(of_views),
        )
    }

    /// The view that a process is in, or that its own mounts show.
    pub(super) fn view_around(&self, host: i32) -> Option<Arc<View>> {
        let dir = (!lock(&self.views).is_empty()).then(|| ProcDir::process(host))?;
        let own = dir.link("ns/mnt").ok().filter(|own| {
            ProcDir::process(self.nest.init_pid())
                .link("ns/mnt")
                .is_ok_and(|nests| nests != *own)
        })?;
        self.view_named(|| Some(own))
            .or_else(|| mounts::parse(&dir.bytes("mountinfo").ok()?).find_map(|it| self.view_with(it.device)))
    }
}

impl Root {
    /// See [`Sandbox::build`].
    pub fn build_sandbox(
        &mut self,
        table: &Arc<MountTable>,
        rights: &Rights,
        contexts: Vec<Option<OwnedFd>>,
        owner: Option<&File>,
    ) -> io::Result<()> {
        let _names = self.keep_mount_points(table)?;
        let sandbox = self.with_mounts(|nest| Sandbox::build(table, nest, rights, contexts, owner))?;
        if let Some(copies) = self.arriving() {
            for point in table.volume_points() {
                let top = rustix::fs::statx(
                    &sandbox.root,
                    relative(point),
                    AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW,
                    StatxFlags::INO,
                );
                top.into_iter().for_each(|top| copies.note(point, Some(top.stx_ino)));
            }
        }
        self.enclose(sandbox);
        Ok(())
    }

    /// The kernel unmounts what is below a name whose lookup fails. A pin lasts as long as its volume, so only those of
    /// containers get any. Other names are kept while the result or a mount holds them.
    pub fn keep_mount_points(&self, table: &MountTable) -> io::Result<Vec<OwnedFd>> {
        let mut held = Vec::new();
        for (id, path) in table
            .served_points()
            .filter(|(id, _)| !id.is_some_and(|id| self.gets_plain(id)))
        {
            match (id.zip(id.map(|id| self.roots.volume(id)).transpose()?), &self.view) {
                (Some((id, volume)), _) if volume.path.starts_with(CONTAINERS) => self
                    .link()?
                    .tell(&Order::Pin(FileSet::Volume(id), path.into_os_string().into_vec()), None)?,
                (Some((_, volume)), _) => held.push(volume.mounted.keep_names(self.link()?, &path)?),
                (None, Some(view)) => held.push(view.mounted.keep_names(self.link()?, &path)?),
                (None, None) => {}
            }
        }
        Ok(held)
    }

    fn with_mounts<T>(&self, act: impl FnOnce(&NestMounts<'_>) -> T) -> T {
        let (roots, all) = (&self.roots, lock(&self.roots.volumes).clone());
        let views = all
            .iter()
            .map(|(id, it)| (*id, it.mounted.device, it.mounted.root.as_fd()));
        let plain = all.iter().map(|(id, mount)| (*id, mount.below.0, &*mount.below.1));
        let here = all.iter().filter(|(id, _)| self.gets_plain(**id));
        let tops =
            Vec::from_iter(here.filter_map(|(id, mount)| Some((*id, mount.below.0, roots.directory_of(*id).ok()?))));
        act(&NestMounts {
            namespace: roots.mounts.as_fd(),
            root: roots.nest.root(),
            outer: &NestFiles::new(roots.nest.root(), &roots.config.shared).with_root(Some(self)),
            volumes: views.collect(),
            stays: self.stays,
            plain: plain.collect(),
            plain_tops: tops
                .iter()
                .map(|(id, device, top)| (*id, *device, top.as_fd()))
                .collect(),
        })
    }
}
