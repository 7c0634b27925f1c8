//! The initial state of a family, and the thread for one that a killed daemon has left.

use super::backing::Backing;
use super::{Family, Holder, TIDY_AFTER};
use crate::bell::Bell;
use crate::pace::{Pace, Rests};
use crate::pool::Pool;
use crate::spaces::claims::{Claims, Command, FamilyHandle};
use crate::spaces::link::Link;
use crate::spaces::needs::Need;
use crate::spaces::space::Space;
use crate::spaces::stats::Shared;
use crate::spaces::store::{Arrival, Store};
use crate::spaces::{Connect, Observer, Registry, SpaceHandle, Stock, Survivor};
use dunlin_cluster::page_map::Want;
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::ClientId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

/// Starts the thread for a family whose daemon was killed.
pub(in crate::spaces) fn resume(
    registry: &Arc<Registry>,
    mut survivors: Vec<Survivor>,
    connect: Arc<Connect>,
    observer: Arc<dyn Observer>,
) -> io::Result<Vec<SpaceHandle>> {
    let Some(client) = survivors.first().map(|survivor| survivor.journal.client()) else {
        return Ok(Vec::new());
    };
    let (send, commands) = channel();
    let backing = Backing::of(survivors.iter().map(|survivor| (survivor.pid, &survivor.map)));
    let (bell, backing) = backing.and_then(|it| Ok((Bell::new()?, it))).inspect_err(|_| {
        survivors
            .iter()
            .for_each(|s| drop(s.uffd.try_clone().map(std::mem::forget)))
    })?;
    let handle = FamilyHandle {
        commands: send,
        bell: Arc::new(bell),
    };
    let mut handles = Vec::new();
    let mut founders = Founders {
        spaces: Vec::new(),
        client,
        connect,
        observer,
        inherited: Vec::new(),
        needs: Vec::new(),
        links: BTreeMap::new(),
        pool: Pool::default(),
        post_copy_at: Instant::now(),
        backing,
        stocks: Vec::new(),
        asked: Vec::new(),
    };
    super::recovery::settle_all(&mut survivors);
    for survivor in survivors {
        let needs = survivor.map.images().map(|image| Need::new(registry, image));
        founders.needs.extend(needs);
        let shared = Arc::new(Shared::new(survivor.id, survivor.pid, survivor.map.per_image()));
        let space_handle = SpaceHandle {
            shared: shared.clone(),
            family: handle.clone(),
        };
        registry.spaces().insert(survivor.id, space_handle.clone());
        handles.push(space_handle);
        let space = Space::new(survivor.uffd, survivor.map, shared, survivor.journal);
        space.wake_all();
        founders.spaces.push(space);
    }
    let mut undelivered = Undelivered(Some(founders));
    let registry = registry.clone();
    let work = move || {
        if let Some(founders) = undelivered.0.take() {
            Family::new(registry, handle, commands, founders).run();
        }
    };
    dunlin_sys::threads::spawn("dunlin-pager", work)?;
    Ok(handles)
}

/// The initial state of a family.
pub(super) struct Founders {
    pub(super) spaces: Vec<Space>,
    pub(super) client: ClientId,
    pub(super) connect: Arc<Connect>,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) inherited: Vec<Claims>,
    /// The connections that exist already.
    pub(super) links: BTreeMap<ImageId, Link>,
    /// What was requested on them.
    pub(super) asked: Vec<Want>,
    pub(super) pool: Pool,
    pub(super) post_copy_at: Instant,
    pub(super) backing: Backing,
    /// Each with the image and the shared address of its memory.
    pub(super) stocks: Vec<(ImageId, u64, Stock)>,
    /// For each address space, the images that it needs.
    pub(super) needs: Vec<Need>,
}

/// Address spaces on their way to their thread.
struct Undelivered(Option<Founders>);

impl Drop for Undelivered {
    fn drop(&mut self) {
        // No thread was created. As in `abandon`, closing the descriptors would turn missing pages into zeros.
        if let Some(founders) = self.0.take() {
            founders.spaces.into_iter().for_each(std::mem::forget);
        }
    }
}

impl Family {
    pub(super) fn new(
        registry: Arc<Registry>,
        handle: FamilyHandle,
        commands: Receiver<Command>,
        mut founders: Founders,
    ) -> Family {
        let mut family = Family {
            registry,
            handle,
            commands,
            connect: founders.connect,
            observer: founders.observer,
            client: founders.client,
            tidy_at: (founders.spaces.len() > 1).then(|| Instant::now() + TIDY_AFTER),
            rested_at: None,
            publish_at: None,
            spaces: founders.spaces,
            holders: BTreeMap::new(),
            postponed: VecDeque::new(),
            pool: founders.pool,
            post_copy_at: Some(founders.post_copy_at),
            probes: Vec::new(),
            inherited: founders.inherited,
            pace: Pace::new(),
            last_life_check: Instant::now(),
            is_finishing: false,
            is_parted: false,
            is_shared_away: true,
            slowed: None,
            backing: founders.backing,
        };
        let mut claimed = None;
        family.spaces.iter_mut().for_each(|space| space.map.forget_asked());
        for want in founders.asked {
            family
                .spaces
                .iter_mut()
                .for_each(|space| space.map.set_asked(want, true));
        }
        // Include the images that have no missing pages any more, because they must be released.
        let images = family.spaces.iter().flat_map(|space| space.map.images());
        for image in images.chain(founders.links.keys().copied()).collect::<BTreeSet<_>>() {
            let connect = || Link::new(image, family.client, family.connect.clone(), family.handle.bell.clone());
            let link = founders.links.remove(&image).unwrap_or_else(connect);
            let mut need = Need::new(&family.registry, image);
            if link.is_up() {
                need.claimed();
                claimed = Some(image);
            }
            family.holders.insert(image, Holder::new(link, need));
        }
        for (image, at, stock) in founders.stocks {
            if let Some(holder) = family.holders.get_mut(&image) {
                holder.store.add_stock(at, stock);
                holder.rests = Some(Rests::new(Instant::now(), family.spaces.len()));
            }
        }
        // Once is enough. It tells all address spaces.
        if let Some(image) = claimed {
            family.arrived(image, Arrival::Up);
        }
        // From here on, the holders have their own.
        drop(founders.needs);
        family
    }
}
