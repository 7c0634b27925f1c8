//! Serves the pages of processes that left this node.
//!
//! An image is a pair of open files, `/proc/PID/mem` and `/proc/PID/pagemap`. They remain readable as long as any
//! process shares the memory. An image is freed when every client that claimed it has released it, or when the daemon
//! [removes](ImageStore::remove) it. A broken connection releases nothing. Clients can read only the registered
//! regions. A page without content is reported as absent and never touched.
//!
//! The claims can be wrong. If a client's daemon dies after the last page, its claim stays; if this daemon dies, it has
//! forgotten all claims. Such images are [in doubt](ImageStore::doubtful), and the daemon asks the other nodes.

mod comparison;
mod image;
mod keeper;
mod outlet;
mod protected;
mod replies;
mod session;
mod shared;
mod source;
mod stored;
mod uplink;

use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::ClientId;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use image::Image;
pub use keeper::NewKeeper;
pub use protected::{Errand, ToTracer};
pub use shared::SharedMemory;
pub use source::ImageReader;
use source::Source;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::Shutdown;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
pub use stored::{EXTENT_PAGES, Extent, StoredPages};

/// Called when the last client has released an image. The store no longer has the image then.
pub type OnUnused = Box<dyn FnOnce(ImageId) + Send>;

/// An image to serve.
pub struct NewImage {
    /// The id by which clients ask for it.
    pub id: ImageId,
    /// `/proc/PID/mem` of a process with this memory, open for reading.
    pub mem: File,
    /// `/proc/PID/pagemap` of the same process.
    pub pagemap: File,
    /// The task that has the memory.
    pub owner: Owner,
    /// The regions that may be read, as first address and number of pages.
    pub regions: Vec<(u64, u64)>,
    /// The shared memory that may be read.
    pub shared: Vec<SharedMemory>,
    /// An earlier daemon served the image. It may have had clients that have not come here yet.
    pub had_clients: bool,
    /// Called when no client needs the image any more.
    pub on_unused: OnUnused,
}

/// The task that has the memory of a new image. That decides how its protected pages are read.
pub enum Owner {
    /// The image has only shared memory.
    Nobody,
    /// A process that runs until its [freeze](ImageStore::freeze), and is traced from then on.
    Running(ToTracer),
    /// A keeper, or a parked process in its place. Only the latter can get a tracer.
    Keeper(NewKeeper, Option<ToTracer>),
}

/// The state of one image.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ImageStatus {
    /// The id by which clients ask for it.
    pub id: ImageId,
    /// The clients that claim it. Empty until the first client has come.
    pub clients: Vec<ClientId>,
    /// The number of pages sent so far.
    pub pages_sent: u64,
}

/// Why a page connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The connection broke. The client's claim remains, and the client will connect again.
    #[error("page connection: {0}")]
    Connection(#[from] std::io::Error),
    /// The image is still to be registered. The client gets no answer and will connect again.
    #[error("page connection: image {0:?} is not here yet")]
    NotYet(ImageId),
    /// The image does not exist here.
    #[error("page connection: there is no image {0:?} here; hint: it was released, or this daemon was restarted")]
    UnknownImage(ImageId),
    /// The client asked for memory outside the image's regions.
    #[error("page connection: {address:#x} is outside image {image:?}")]
    Outside {
        /// The image that the client claimed.
        image: ImageId,
        /// The start of the requested range.
        address: u64,
    },
    /// The memory could not be read. The client gets no answer rather than zeros.
    #[error("page connection: image {image:?} cannot be read at {address:#x}: {source}; hint: is its keeper alive?")]
    Unreadable {
        /// The image that the client claimed.
        image: ImageId,
        /// The first address that could not be read.
        address: u64,
        /// The error of the system call.
        source: std::io::Error,
    },
}

/// All images of this node. Clones share them.
#[derive(Clone, Default)]
pub struct ImageStore {
    images: Arc<Mutex<BTreeMap<ImageId, Held>>>,
    /// Notified when an image has gone.
    removed: Arc<Condvar>,
    /// Images of an earlier daemon that are still to be registered. Their clients must not take them for released.
    coming: Arc<Mutex<BTreeSet<ImageId>>>,
    outlets: Arc<outlet::Outlets>,
}

struct Held {
    /// Of the move that has left the image: log lines about the image belong to it.
    span: tracing::Span,
    image: Arc<Source>,
    claims: Claims,
    /// The number of claims ever made.
    times_claimed: u64,
    /// The number of connections that use the image.
    connections: usize,
    /// When the last connection ended, or the image was registered.
    idle_since: Instant,
    /// The process runs elsewhere, so a node that needs the image knows it.
    is_settled: bool,
    /// See [`NewImage::had_clients`].
    had_clients: bool,
    pages_sent: Arc<AtomicU64>,
    on_unused: OnUnused,
}

/// An image that perhaps no node needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Doubtful {
    /// The id by which clients ask for it.
    pub id: ImageId,
    times_claimed: u64,
}

/// The clients that an image is kept for.
enum Claims {
    /// The first client has not come yet.
    Expected,
    /// The clients that have claimed the image and not released it.
    By(BTreeSet<ClientId>),
}

impl ImageStore {
    /// A store without images.
    pub fn new() -> ImageStore {
        ImageStore::default()
    }

    /// Starts to serve an image. It is kept until at least one client has claimed it and all clients have released it.
    pub fn register(&self, new: NewImage) {
        let image = Image::new(new.id, new.mem, new.pagemap, new.owner, new.regions);
        image.set_shared(new.shared);
        self.hold(new.id, Source::Memory(Box::new(image)), new.had_clients, new.on_unused);
    }

    /// The same for an image on a disk. It counts as one that [had clients](NewImage::had_clients), because its id outlasts
    /// daemons and failed wakes.
    pub fn register_stored(&self, id: ImageId, pages: StoredPages, on_unused: OnUnused) {
        self.hold(id, Source::Disk(id, pages), true, on_unused);
    }

    /// Whether this image is served from a disk.
    pub fn is_stored(&self, id: ImageId) -> bool {
        lock(&self.images)
            .get(&id)
            .is_some_and(|held| held.image.memory().is_none())
    }

    /// Reads an image of this node without a connection.
    pub fn reader(&self, id: ImageId) -> Option<ImageReader> {
        lock(&self.images).get(&id).map(|held| ImageReader(held.image.clone()))
    }

    fn hold(&self, id: ImageId, image: Source, had_clients: bool, on_unused: OnUnused) {
        let held = Held {
            span: tracing::Span::current(),
            image: Arc::new(image),
            claims: Claims::Expected,
            times_claimed: 0,
            connections: 0,
            idle_since: Instant::now(),
            is_settled: false,
            had_clients,
            pages_sent: Arc::default(),
            on_unused,
        };
        tracing::debug!(?id, "an image is served");
        lock(&self.images).insert(id, held);
        self.will_not_come(id);
    }

    /// Announces an image that an earlier daemon promised. It will be registered, or [will not
    /// come](Self::will_not_come).
    pub fn will_come(&self, id: ImageId) {
        self.coming().insert(id);
    }

    /// Ends the announcement of an image: it is registered, or was released before.
    pub fn will_not_come(&self, id: ImageId) {
        self.coming().remove(&id);
    }

    /// Names the process that keeps the image's memory from now on.
    pub fn set_keeper(&self, id: ImageId, keeper: NewKeeper) {
        if let Some(image) = lock(&self.images).get(&id).and_then(|held| held.image.memory()) {
            image.set_keeper(keeper);
        }
    }

    /// The process of an image has stopped, and has these regions now. Returns the runs of pages that were protected when a
    /// client asked for them. The client has not got their content, and must fetch them again.
    #[must_use]
    pub fn freeze(&self, id: ImageId, regions: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
        let image = lock(&self.images).get(&id).map(|held| held.image.clone());
        let memory = image.as_deref().and_then(Source::memory);
        memory.map_or_else(Vec::new, |image| image.freeze(regions))
    }

    /// Serves shared memory of a family of processes with one of their images. Returns whether the image exists.
    pub fn set_shared(&self, id: ImageId, shared: Vec<SharedMemory>) -> bool {
        let image = lock(&self.images).get(&id).map(|held| held.image.clone());
        match image.as_deref().and_then(Source::memory) {
            Some(image) => image.set_shared(shared),
            None => return false,
        }
        true
    }

    /// Forgets an image in spite of all claims, without calling [`NewImage::on_unused`]. For a process that runs here
    /// again, or a move that was aborted. Connections that use the image keep its files open until they end. Returns
    /// whether the image existed.
    pub fn remove(&self, id: ImageId) -> bool {
        self.will_not_come(id);
        let held = lock(&self.images).remove(&id);
        self.removed.notify_all();
        held.is_some()
    }

    /// The process of an image runs elsewhere. From now on, the image can be [in doubt](Self::doubtful).
    pub fn settle(&self, id: ImageId) {
        if let Some(held) = lock(&self.images).get_mut(&id) {
            held.is_settled = true;
            held.idle_since = Instant::now();
        }
    }

    /// The images that perhaps no node needs: nobody has been connected to them for `idle`, or all clients that this
    /// daemon knows have released them.
    pub fn doubtful(&self, idle: Duration) -> Vec<Doubtful> {
        let images = lock(&self.images);
        let in_doubt = images.iter().filter(|(_, held)| {
            let is_released = matches!(&held.claims, Claims::By(clients) if clients.is_empty());
            held.is_settled && held.connections == 0 && (is_released || held.idle_since.elapsed() >= idle)
        });
        let doubtful = in_doubt.map(|(id, held)| Doubtful {
            id: *id,
            times_claimed: held.times_claimed,
        });
        doubtful.collect()
    }

    /// Drops an image that no node needs, whatever claims it has. Does nothing if it has been claimed since it was found
    /// [in doubt](Self::doubtful).
    pub fn drop_unneeded(&self, doubtful: Doubtful) {
        let mut images = lock(&self.images);
        let is_same = |held: &mut Held| held.times_claimed == doubtful.times_claimed;
        if images.get_mut(&doubtful.id).is_some_and(is_same) {
            let held = images.remove(&doubtful.id).expect("it was there");
            drop(images);
            self.removed.notify_all();
            held.span
                .in_scope(|| tracing::info!(id = ?doubtful.id, "no node needs this image any more"));
            (held.on_unused)(doubtful.id);
        }
    }

    fn release(&self, id: ImageId, client: ClientId) {
        let mut images = lock(&self.images);
        let Some(Held {
            claims: Claims::By(clients),
            span,
            had_clients,
            ..
        }) = images.get_mut(&id)
        else {
            return;
        };
        clients.remove(&client);
        let _in_span = span.clone().entered();
        tracing::debug!(?id, ?client, left = clients.len(), "an image is released");
        if clients.is_empty() && !*had_clients {
            let held = images.remove(&id).expect("it was there");
            drop(images);
            self.removed.notify_all();
            (held.on_unused)(id);
        }
    }

    /// Blocks until there is no image, at most for `within`.
    pub fn wait_until_empty(&self, within: Duration) {
        drop(
            self.removed
                .wait_timeout_while(lock(&self.images), within, |images| !images.is_empty()),
        );
    }

    /// The state of every image.
    pub fn status(&self) -> Vec<ImageStatus> {
        let images = lock(&self.images);
        let status = images.iter().map(|(id, held)| ImageStatus {
            id: *id,
            clients: match &held.claims {
                Claims::Expected => Vec::new(),
                Claims::By(clients) => clients.iter().copied().collect(),
            },
            pages_sent: held.pages_sent.load(Ordering::Relaxed),
        });
        status.collect()
    }

    /// Serves one page connection on the calling thread until the client ends it. The client's
    /// [`Hello`](dunlin_proto::pages::Hello) must still be unread.
    pub fn serve(&self, stream: Channel) -> Result<(), ServeError> {
        let closer = stream.clone();
        let end = session::serve(self, stream);
        // The client must see the end even if another copy of the stream is open. This fails if the client closed it
        // first.
        let _ = closer.shutdown(Shutdown::Both);
        end
    }

    fn claim(&self, id: ImageId, client: ClientId) -> Option<Visit> {
        let mut images = lock(&self.images);
        let held = images.get_mut(&id)?;
        held.span
            .in_scope(|| tracing::debug!(?id, ?client, "an image is claimed"));
        match &mut held.claims {
            Claims::Expected => held.claims = Claims::By(BTreeSet::from([client])),
            Claims::By(clients) => drop(clients.insert(client)),
        }
        held.times_claimed += 1;
        held.connections += 1;
        Some(Visit {
            store: self.clone(),
            id,
            image: held.image.clone(),
            pages_sent: held.pages_sent.clone(),
        })
    }

    fn coming(&self) -> std::sync::MutexGuard<'_, BTreeSet<ImageId>> {
        lock(&self.coming)
    }
}

/// One connection's use of an image.
struct Visit {
    store: ImageStore,
    id: ImageId,
    image: Arc<Source>,
    pages_sent: Arc<AtomicU64>,
}

impl Drop for Visit {
    fn drop(&mut self) {
        if let Some(held) = lock(&self.store.images).get_mut(&self.id) {
            held.connections = held.connections.saturating_sub(1);
            held.idle_since = Instant::now();
        }
    }
}
