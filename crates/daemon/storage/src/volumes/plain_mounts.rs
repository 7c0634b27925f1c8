//! Puts the plain directory of a volume in the place of its view, in the mount namespaces of its stopped users.

use super::natives::{Search, Shown};
use super::plain_seats::Reopener;
use super::renewals::Renewals;
use super::switch::{Refusal, Switch, Users, in_sandboxes, place_of};
use dunlin_checkpoint::reseat::{Places, Seats};
use dunlin_files::mount::{replace, replace_root, stack, take_off};
use dunlin_process::files::sandbox::{mount_of, mounts_of};
use dunlin_process::files::{identify, proc_fd};
use dunlin_sys::procfs::mounts::MountInfo;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering;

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

    fn uncover_mount(&self, mount: &Shown, search: &Search<'_>, reopener: &mut Reopener<'_>) -> io::Result<()> {
        let ((place, node), namespace) = (self.top_of(mount, search)?, search.namespace(&mount.namespace)?);
        match (mount.covers_twin, search.is_sandbox(&mount.namespace)) {
            (true, _) => take_off(&place, namespace)?,
            (false, true) => replace(&reopener.prepare_mount(mount, node)?, (&place, namespace))?,
            (false, false) => stack(&reopener.prepare_mount(mount, node)?, (&place, namespace))?,
        }
        self.volume.is_plain.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns what each user is to get. After an error, the volume must go back to the view.
    pub(super) fn uncover(
        &self,
        (all, search): (&Users, &mut Search<'_>),
        reopener: &mut Reopener<'_>,
        renewals: &mut Renewals,
    ) -> Result<Vec<(Seats, Places)>, Refusal> {
        // Only the other mounts have callers that still run.
        in_sandboxes(all).try_for_each(|it| self.uncover_mount(it, search, reopener))?;
        renewals.make(self, (all, search), reopener)?;
        for mount in search.outer_mounts() {
            self.uncover_mount(&mount, search, reopener)?;
        }
        let mut others = self.of.programs();
        others.retain(|(pid, _)| all.iter().all(|it| it.1.pid != *pid));
        search.members.clear();
        if let Some(late) = self.users(search, others)?.first() {
            return Err(self.unfit(late.pid, "has only just begun to"));
        }
        Ok(seats_of((all, search), reopener, renewals)?)
    }

    /// The same for the overlay of a container. There is no way back, so all is opened before the first mount changes.
    pub(super) fn enter_layer(
        &self,
        (all, search): (&Users, &Search<'_>),
        reopener: &mut Reopener<'_>,
        renewals: &mut Renewals,
    ) -> Result<Vec<(Seats, Places)>, Refusal> {
        let mut changes = Vec::new();
        for mount in in_sandboxes(all) {
            let (place, node) = self.top_of(mount, search)?;
            changes.push((mount, place, reopener.prepare_mount(mount, node)?));
        }
        renewals.make(self, (all, search), reopener)?;
        let seats = seats_of((all, search), reopener, renewals)?;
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

fn seats_of(
    (all, search): (&Users, &Search<'_>),
    reopener: &mut Reopener<'_>,
    renewals: &mut Renewals,
) -> io::Result<Vec<(Seats, Places)>> {
    let each = all.iter().map(|(_, user)| reopener.seats(user, search));
    let mut seats = each.collect::<io::Result<Vec<_>>>()?;
    renewals.open_pipes(reopener)?;
    for ((_, user), (seats, _)) in all.iter().zip(&mut seats) {
        renewals.seat(user.host, seats)?;
    }
    Ok(seats)
}

/// The points of the visible mounts that lie directly in the root's.
fn points_in_root(all: &[MountInfo]) -> Vec<&Path> {
    let root = mount_of(all, Path::new("/"));
    let direct = all
        .iter()
        .filter(|it| Some(it.parent) == root && it.point.parent().is_some_and(|it| mount_of(all, it) == root));
    direct.map(|it| &*it.point).collect()
}
