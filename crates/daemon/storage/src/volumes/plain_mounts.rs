//! Puts the plain directory of a volume in the place of its view, in the mount namespaces of its stopped users.

use super::natives::{Search, Shown, User};
use super::plain_seats::Reopener;
use super::switch::{Refusal, Switch, place_of};
use dunlin_checkpoint::reseat::{Halted, Places, Seats};
use dunlin_files::mount::{replace, replace_root, stack, take_off};
use dunlin_process::files::sandbox::{mount_of, mounts_of};
use dunlin_process::files::{identify, proc_fd};
use dunlin_sys::procfs::mounts::MountInfo;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering;

type Users = [(Halted, User)];

fn in_sandboxes(all: &Users) -> impl Iterator<Item = &Shown> {
    let mut seen = BTreeSet::new();
    all.iter()
        .filter(move |it| seen.insert(&it.1.namespace))
        .flat_map(|it| &it.1.mounts)
}

impl Switch<'_> {
    /// The top of a mount of the view (O_PATH), and its node.
    fn top_of(&self, mount: &Shown, search: &Search<'_>) -> io::Result<(OwnedFd, u64)> {
        let place = place_of(mount, search.namespace(&mount.namespace)?)?;
        let found = identify(proc_fd(&place)).filter(|it| it.0 == self.volume.mounted.device);
        Ok((
            place,
            found.ok_or_else(|| io::Error::other("its mounts have just changed"))?.1,
        ))
    }

    /// Returns what each user is to get. After an error, the volume must go back to the view.
    pub(super) fn uncover(
        &self,
        search: &mut Search<'_>,
        all: &Users,
        reopener: &mut Reopener<'_>,
    ) -> Result<Vec<(Seats, Places)>, Refusal> {
        for mount in search.outer_mounts().iter().chain(in_sandboxes(all)) {
            let ((place, node), namespace) = (self.top_of(mount, search)?, search.namespace(&mount.namespace)?);
            match (mount.covers_twin, search.is_sandbox(&mount.namespace)) {
                (true, _) => take_off(&place, namespace)?,
                (false, true) => replace(&reopener.prepare_mount(mount, node)?, (&place, namespace))?,
                (false, false) => stack(&reopener.prepare_mount(mount, node)?, (&place, namespace))?,
            }
            self.volume.is_plain.store(true, Ordering::Relaxed);
        }
        let mut others = self.of.programs();
        others.retain(|(pid, _)| all.iter().all(|it| it.1.pid != *pid));
        search.members.clear();
        if let Some(late) = self.users(search, others)?.first() {
            return Err(self.unfit(late.pid, "has only just begun to"));
        }
        Ok(all
            .iter()
            .map(|it| reopener.seats(&it.1, search))
            .collect::<io::Result<_>>()?)
    }

    /// The same for the overlay of a container. There is no way back, so all is opened before the first mount changes.
    pub(super) fn enter_layer(
        &self,
        search: &Search<'_>,
        all: &Users,
        reopener: &mut Reopener<'_>,
    ) -> io::Result<Vec<(Seats, Places)>> {
        let mut changes = Vec::new();
        for mount in in_sandboxes(all) {
            let (place, node) = self.top_of(mount, search)?;
            changes.push((mount, place, reopener.prepare_mount(mount, node)?));
        }
        let seats = all
            .iter()
            .map(|it| reopener.seats(&it.1, search))
            .collect::<io::Result<_>>()?;
        changes.sort_by_key(|it| it.0.point.parent().is_none());
        for (mount, place, tree) in changes {
            let namespace = search.namespace(&mount.namespace)?;
            match mount.point.parent() {
                Some(_) => replace(&tree, (&place, namespace))?,
                None => replace_root(&tree, (&place, namespace), &points_in_root(&mounts_of(namespace)?))?,
            }
        }
        Ok(seats)
    }
}

/// The points of the visible mounts that lie directly in the root's.
fn points_in_root(all: &[MountInfo]) -> Vec<&Path> {
    let root = mount_of(all, Path::new("/"));
    let direct = all
        .iter()
        .filter(|it| Some(it.parent) == root && it.point.parent().is_some_and(|it| mount_of(all, it) == root));
    direct.map(|it| &*it.point).collect()
}
