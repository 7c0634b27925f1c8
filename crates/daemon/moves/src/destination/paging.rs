//! Makes everything that the pager needs before the freeze: threads, connections, journals, and init's copies of the
//! userfaultfds. The freeze only adds the page maps.

use crate::destination::Destination;
use crate::memory::shared::SharedPlace;
use crate::memory::userfaultfds::SecondHand;
use crate::payload::FrozenProcess;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::page_map::PageMap;
use dunlin_pager::journal::Journal;
use dunlin_pager::spaces::{NewSpace, SpaceHandle, Standby};
use dunlin_process::image::space::{Mapping, MappingKind};
use dunlin_proto::ids::{ImageId, Pid};
use dunlin_proto::pages::ClientId;
use dunlin_sys::random;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// When post-copy begins if the processes do not run by then.
const POST_COPY_WITHIN: Duration = Duration::from_secs(1);

/// The memory of a move's processes that the pager does not serve yet.
#[derive(Default)]
pub(super) struct Paging(Vec<Family>);

/// Processes that one thread of the pager will serve.
struct Family {
    /// The processes, and their images.
    members: Vec<(Pid, ImageId)>,
    /// Their address spaces, with empty maps and journals until the freeze.
    spaces: Unserved,
    standby: Standby,
}

/// Address spaces that the pager does not have. If they are dropped, init closes its copies of their descriptors.
struct Unserved(Vec<NewSpace>);

impl Drop for Unserved {
    fn drop(&mut self) {
        for space in &self.0 {
            space.id.inspect(|id| space.observer.let_go(*id));
        }
    }
}

impl Paging {
    /// Prepares the pager for all blanks. Those with large shared memory are one family.
    pub(super) fn prepare<'a>(
        &mut self,
        destination: &Destination,
        all: impl Iterator<Item = (&'a Blank, ImageId)>,
    ) -> io::Result<()> {
        /// How many families connect at once.
        const AT_ONCE: usize = 4;
        let (sharing, alone): (Vec<_>, Vec<_>) = all.partition(|(blank, _)| has_shared_memory(blank));
        for members in alone
            .chunks(1)
            .chain([&sharing[..]])
            .filter(|members| !members.is_empty())
        {
            self.0.push(Family::prepare(destination, members)?);
            if let Some(earlier) = self.0.iter().nth_back(AT_ONCE) {
                earlier.standby.await_connections();
            }
        }
        self.0.iter().for_each(|family| family.standby.await_connections());
        Ok(())
    }

    /// Makes the families fit the blanks after some have come or gone. Those that have not changed stay.
    pub(super) fn amend(&mut self, destination: &Destination, all: &[(&Blank, ImageId)]) -> io::Result<()> {
        let images = BTreeSet::from_iter(all.iter().map(|(_, image)| *image));
        let sharing = all.iter().filter(|(blank, _)| has_shared_memory(blank));
        let sharing = Vec::from_iter(sharing.map(|(_, image)| *image));
        self.0.retain(|family| {
            let members = Vec::from_iter(family.members.iter().map(|(_, image)| *image));
            members == sharing
                || members
                    .iter()
                    .all(|image| images.contains(image) && !sharing.contains(image))
        });
        let kept = BTreeSet::from_iter(
            self.0
                .iter()
                .flat_map(|family| &family.members)
                .map(|(_, image)| *image),
        );
        self.prepare(
            destination,
            all.iter().copied().filter(|(_, image)| !kept.contains(image)),
        )
    }

    /// Joins the families of these processes, which have shared memory in the freeze. One may have mapped it since the plan.
    /// The source later drops the claims of the former families, see [`Keepers`](crate::memory::Keepers).
    pub(super) fn join(&mut self, destination: &Destination, blanks: &[Blank], sharing: &[Pid]) -> io::Result<()> {
        let shares = |family: &Family| family.members.iter().any(|(pid, _)| sharing.contains(pid));
        if self.0.iter().filter(|family| shares(family)).count() > 1 {
            let former = self.0.extract_if(.., |family| shares(family));
            let with_blank = |(pid, image)| Some((blanks.iter().find(|blank| blank.tracee.pid == pid)?, image));
            let members: Vec<_> = former
                .flat_map(|family| family.members)
                .filter_map(with_blank)
                .collect();
            self.0.push(Family::prepare(destination, &members)?);
        }
        Ok(())
    }

    fn standby(&mut self, image: ImageId) -> Option<&mut Standby> {
        let has_image = |it: &&mut Family| it.members.iter().any(|member| member.1 == image);
        self.0.iter_mut().find(has_image).map(|family| &mut family.standby)
    }

    /// Requests the pages that a process wrote last, if the freeze is long enough for them to come meanwhile.
    pub(super) fn ask_early(&mut self, destination: &Destination, blank: &Blank, image: ImageId, of: &FrozenProcess) {
        let is_long = self.0.iter().flat_map(|family| &family.members).nth(7).is_some();
        if is_long && let Some((standby, ahead)) = self.standby(image).zip(of.ahead.as_ref()) {
            let mappings = &of.essence.space.as_ref().unwrap_or(blank.space()).mappings;
            if ahead.edits.is_empty() {
                standby.ask_for_stale(image, &Vec::from_iter(mappings.iter().map(|it| it.end)), &ahead.stale);
            }
            for place in of.shared.iter().filter(|place| place.is_served) {
                let hot = destination.tasks.pager.stocks().hot(image.holder, place.memory);
                standby.ask_for_hot(image, place.at, &hot);
            }
        }
    }

    /// Gives the pager what has come ahead of the shared memory that this image serves.
    pub(super) fn add_stocks(&mut self, destination: &Destination, image: ImageId, places: &[SharedPlace]) {
        for place in places.iter().filter(|place| place.is_served) {
            if let Some(standby) = self.standby(image)
                && let Some(stock) = destination.tasks.pager.stocks().take(image.holder, place.memory)
            {
                standby.add_stock(image, place.at, stock);
            }
        }
    }

    /// The address space of a process, until it is served.
    pub(super) fn unserved(&mut self, pid: Pid) -> Option<&mut NewSpace> {
        let mut all = self
            .0
            .iter_mut()
            .flat_map(|family| family.members.iter().zip(&mut family.spaces.0));
        all.find_map(|((member, _), space)| (*member == pid).then_some(space))
    }

    /// Records the page maps, and gives all address spaces to the pager. Unless `copies_now`, it serves only faults at first.
    pub(super) fn serve(&mut self, copies_now: bool) -> io::Result<BTreeMap<Pid, SpaceHandle>> {
        let mut served = BTreeMap::new();
        let post_copy_at = Instant::now() + if copies_now { Duration::ZERO } else { POST_COPY_WITHIN };
        for Family {
            members,
            mut spaces,
            standby,
        } in std::mem::take(&mut self.0)
        {
            for space in &mut spaces.0 {
                space
                    .journal
                    .iter_mut()
                    .try_for_each(|journal| journal.rewrite(&space.map))?;
            }
            let handles = standby
                .adopt(std::mem::take(&mut spaces.0), post_copy_at)
                .map_err(|(error, back)| {
                    spaces.0 = back;
                    error
                })?;
            served.extend(members.into_iter().map(|(pid, _)| pid).zip(handles));
        }
        Ok(served)
    }
}

fn has_shared_memory(blank: &Blank) -> bool {
    let is_shared = |mapping: &Mapping| matches!(mapping.kind, MappingKind::LargeSharedMemory { .. });
    blank.space().mappings.iter().any(is_shared)
}

impl Family {
    fn prepare(destination: &Destination, members: &[(&Blank, ImageId)]) -> io::Result<Family> {
        let client = ClientId(random());
        let images = members.iter().map(|(_, image)| *image).collect();
        let standby = destination
            .tasks
            .pager
            .stand_by(client, images, destination.arrivals.connect())?;
        let (second, mut spaces) = (
            Arc::new(SecondHand::new(destination.tasks.nest.clone())),
            Unserved(Vec::new()),
        );
        for (blank, _) in members {
            let (id, uffd, journal) = (
                destination.tasks.pager.next_id(),
                blank.userfaultfd().map_err(io::Error::other)?,
                Journal::empty(client)?,
            );
            second.keep(id, (blank.tracee.pid, blank.tracee.host), uffd.as_fd(), &journal)?;
            spaces.0.push(NewSpace {
                id: Some(id),
                pid: Some(blank.tracee.host),
                uffd,
                map: PageMap::new(),
                connect: destination.arrivals.connect(),
                observer: second.clone(),
                claims: None,
                journal: Some(journal),
                ahead: None,
            });
        }
        Ok(Family {
            members: members
                .iter()
                .map(|(blank, image)| (blank.tracee.pid, *image))
                .collect(),
            spaces,
            standby,
        })
    }
}
