//! The thread of a new family. It can start and connect before its address spaces exist, so that a freeze need not wait for that.

use super::backing::Backing;
use super::shared::{away, shared_away};
use super::start::Founders;
use super::{Family, early};
use crate::bell::Bell;
use crate::journal::Journal;
use crate::pool::Pool;
use crate::spaces::claims::FamilyHandle;
use crate::spaces::link::Link;
use crate::spaces::needs::Need;
use crate::spaces::space::Space;
use crate::spaces::stats::Shared;
use crate::spaces::store::{Store, Urgency};
use crate::spaces::{Connect, NewSpace, Registry, SpaceHandle, Stock};
use dunlin_cluster::page_map::{PAGE, Want};
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::ClientId;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How long the thread waits for its connections. After that, it goes on while they are made.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// A pager thread that waits for its address spaces. If this is dropped, the thread ends without releasing its images.
pub struct Standby {
    registry: Arc<Registry>,
    client: ClientId,
    handle: FamilyHandle,
    /// The thread closes this channel when it has connected or stopped to wait for that.
    connected: Receiver<()>,
    /// The thread takes these requests until the channel is closed, and then the adoption.
    early: Sender<Vec<Want>>,
    adoption: Sender<Adoption>,
    stocks: Vec<(ImageId, u64, Stock)>,
}

struct Adoption {
    backing: Backing,
    stocks: Vec<(ImageId, u64, Stock)>,
    /// Each has a journal.
    spaces: Vec<NewSpace>,
    handles: Vec<SpaceHandle>,
    needs: Vec<Need>,
    post_copy_at: Instant,
}

impl Standby {
    pub(in crate::spaces) fn start(
        registry: &Arc<Registry>,
        client: ClientId,
        images: Vec<ImageId>,
        connect: Arc<Connect>,
    ) -> io::Result<Standby> {
        let ((send, commands), (connecting, connected), (adoption, adopted)) = (channel(), channel(), channel());
        let (early, wanted) = channel::<Vec<Want>>();
        let handle = FamilyHandle {
            commands: send,
            bell: Arc::new(Bell::new()?),
        };
        let standby = Standby {
            registry: registry.clone(),
            client,
            handle: handle.clone(),
            connected,
            early,
            adoption,
            stocks: Vec::new(),
        };
        // Its log lines belong to the move that brings the process.
        let (registry, span) = (registry.clone(), tracing::Span::current());
        let work = move || {
            let _in_span = span.enter();
            let link = |image| (image, Link::new(image, client, connect.clone(), handle.bell.clone()));
            let mut links: BTreeMap<ImageId, Link> = images.into_iter().map(link).collect();
            let (mut pool, deadline) = (Pool::default(), Instant::now() + CONNECT_WITHIN);
            links.retain(|_, link| link.await_connection(deadline, &mut pool));
            // The first fault needs a buffer.
            let spare = pool.take();
            pool.give(spare);
            drop(connecting);
            let mut asked = Vec::new();
            for wants in wanted {
                let link = wants.first().and_then(|want| links.get_mut(&want.image));
                if let Some(link) = link.filter(|link| link.is_up()) {
                    wants.iter().for_each(|want| link.request(*want, Urgency::Later));
                    link.flush();
                    asked.extend(wants);
                }
            }
            if let Some(founders) = adopted
                .recv()
                .ok()
                .and_then(|adoption: Adoption| adoption.found(links, asked, pool))
            {
                Family::new(registry, handle, commands, founders).run();
            }
        };
        dunlin_sys::threads::spawn("dunlin-pager", work)?;
        Ok(standby)
    }

    /// Waits until the thread has connected, for at most a second since its start.
    pub fn await_connections(&self) {
        let _ = self.connected.recv();
    }

    /// Requests the short runs of `stale` now. The image must not change any more. `ends` are those of its mappings.
    pub fn ask_for_stale(&self, image: ImageId, ends: &[u64], stale: &[(u64, u64)]) {
        // If the thread has died, the adoption fails.
        let _ = self.early.send(early::wants(image, ends, stale));
    }

    /// The same for the [hot pages](crate::spaces::Stocks::hot) of the memory at this shared address.
    pub fn ask_for_hot(&self, image: ImageId, at: u64, hot: &[(u64, u64)]) {
        let want = |&(first, pages): &(u64, u64)| {
            Some(Want {
                image,
                source: at.checked_add(first * PAGE)?,
                pages,
            })
        };
        let _ = self.early.send(hot.iter().filter_map(want).collect());
    }

    /// Gives it what has come ahead of the memory that an image serves at this shared address.
    pub fn add_stock(&mut self, image: ImageId, at: u64, stock: Stock) {
        self.stocks.push((image, at, stock));
    }

    /// Serves address spaces, like [`Pager::adopt_all`](crate::spaces::Pager::adopt_all). Until `post_copy_at` or
    /// [`SpaceHandle::post_copy_from`], only page faults are served.
    pub fn adopt(
        self,
        mut spaces: Vec<NewSpace>,
        post_copy_at: Instant,
    ) -> Result<Vec<SpaceHandle>, (io::Error, Vec<NewSpace>)> {
        let mut unrecorded = spaces.iter_mut().filter(|new| new.journal.is_none());
        let record = |new: &mut NewSpace| Journal::begin(self.client, &new.map).map(|made| new.journal = Some(made));
        if let Err(error) = unrecorded.try_for_each(record) {
            return Err((error, spaces));
        }
        let backing = match Backing::of(spaces.iter().map(|new| (new.pid, &new.map))) {
            Ok(backing) => backing,
            Err(error) => return Err((error, spaces)),
        };
        let shared = shared_away(spaces.iter().map(|new| &new.map));
        let handle = |new: &NewSpace| {
            let id = new.id.unwrap_or_else(|| self.registry.next_id());
            SpaceHandle {
                shared: Arc::new(Shared::new(id, new.pid, &away(&new.map, &shared))),
                family: self.handle.clone(),
            }
        };
        let handles: Vec<SpaceHandle> = spaces.iter().map(handle).collect();
        // The images must count as needed as soon as this function has returned.
        let images = spaces.iter().flat_map(|new| new.map.images());
        let needs = images.map(|image| Need::new(&self.registry, image)).collect();
        let known = handles.iter().map(|handle| (handle.id(), handle.clone()));
        self.registry.spaces().extend(known);
        let adoption = Adoption {
            backing,
            stocks: self.stocks,
            spaces,
            handles: handles.clone(),
            needs,
            post_copy_at,
        };
        // The thread waits for this message, so it fails only if the thread died.
        match self.adoption.send(adoption) {
            Ok(()) => Ok(handles),
            Err(unsent) => Err((io::ErrorKind::BrokenPipe.into(), unsent.0.spaces)),
        }
    }
}

impl Adoption {
    /// `None` if there are no address spaces.
    fn found(self, links: BTreeMap<ImageId, Link>, asked: Vec<Want>, pool: Pool) -> Option<Founders> {
        let first = self.spaces.first()?;
        let mut founders = Founders {
            spaces: Vec::new(),
            client: first.journal.as_ref()?.client(),
            connect: first.connect.clone(),
            observer: first.observer.clone(),
            inherited: Vec::new(),
            links,
            asked,
            pool,
            post_copy_at: self.post_copy_at,
            needs: self.needs,
            backing: self.backing,
            stocks: self.stocks,
        };
        for (new, handle) in self.spaces.into_iter().zip(self.handles) {
            let mut space = Space::new(new.uffd, new.map, handle.shared, new.journal?);
            space.ahead = new.ahead;
            founders.spaces.push(space);
            founders.inherited.extend(new.claims);
        }
        Some(founders)
    }
}
