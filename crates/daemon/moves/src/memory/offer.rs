//! Offers the large shared memory of running processes to the destination, which fetches it into
//! [stocks](dunlin_pager::spaces::Stock). No move depends on that: what has not come follows on demand.

use dunlin_checkpoint::capture::Source;
use dunlin_cluster::page_map::{PAGE, SHARED};
use dunlin_pager::server::{NewImage, Owner, SharedMemory};
use dunlin_pager::spaces::{Offered, StockRound};
use dunlin_peers::request;
use dunlin_process::image::space::MappingKind;
use dunlin_proto::ids::{ImageId, Slot};
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A round reads all pages. So another one follows only if the last has fetched more than one page in so many.
const WORTH_A_ROUND: u64 = 32;
/// After this time the move goes on, however much is left.
const LONGEST: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(5);

/// Asks the destination for a round, or how far that has come. The reply is `None` if it has failed.
#[derive(Debug, Serialize, Deserialize)]
pub struct FillStocks {
    /// The image that serves the memories.
    pub image: ImageId,
    /// Where they are in it.
    pub memories: Vec<Offered>,
    /// The number of the round, from 0.
    pub round: u32,
}

request!(FillStocks, "fill-stocks", Option<StockRound>);

/// Serves the memory until it is dropped.
pub(crate) struct Offer {
    tasks: Arc<Tasks>,
    to: Slot,
    request: FillStocks,
    until: Instant,
}

impl Offer {
    /// Begins the first round. `None` if there is no such memory, or the destination does not take it.
    pub(crate) fn make(tasks: &Arc<Tasks>, to: Slot, image: ImageId, sources: &[Source]) -> Option<Offer> {
        let (mut memories, mut shared, mut at) = (Vec::<Offered>::new(), Vec::new(), SHARED);
        for source in sources {
            for mapping in &source.plan.image.space.mappings {
                if let MappingKind::LargeSharedMemory { memory, length, .. } = mapping.kind
                    && memories.len() < Offered::MOST
                    && memories.iter().all(|known| known.memory != memory)
                    && let Ok(file) = dunlin_process::memory::shared::open(source.host, memory)
                {
                    let pages = length.div_ceil(PAGE);
                    memories.push(Offered { memory, at, pages });
                    shared.push(SharedMemory { at, pages, file });
                    at += pages * PAGE;
                }
            }
        }
        let first = sources.first().filter(|_| !shared.is_empty())?.memory().ok()?;
        tasks.images.register(NewImage {
            id: image,
            mem: first.memory,
            pagemap: first.pagemap,
            owner: Owner::Nobody,
            regions: Vec::new(),
            shared,
            had_clients: false,
            on_unused: Box::new(drop),
        });
        let offer = Offer {
            tasks: tasks.clone(),
            to,
            request: FillStocks {
                image,
                memories,
                round: 0,
            },
            until: Instant::now() + LONGEST,
        };
        offer.ask().map(|_| offer)
    }

    fn ask(&self) -> Option<StockRound> {
        self.tasks.peers.ask(self.to, &self.request).ok()?
    }

    /// Waits for the end of the round, unless that is pointless. `tell` gets the pages that are left of a long one.
    pub(crate) fn await_round(&self, sources: &[Source], tell: &dyn Fn(u64)) -> Option<StockRound> {
        let mut told = Instant::now();
        while Instant::now() < self.until && sources.first()?.has_memory() {
            let round = self.ask()?;
            if round.is_over {
                return Some(round);
            }
            if told.elapsed() > Duration::from_millis(200) {
                tell(round.pages - round.pages_done.min(round.pages));
                told = Instant::now();
            }
            std::thread::sleep(POLL);
        }
        None
    }

    /// Sends the changed pages again, while each round at least halves their number.
    pub(crate) fn repeat(&mut self, sources: &[Source], is_once: bool, tell: &dyn Fn(u64)) {
        let mut before = u64::MAX;
        loop {
            self.request.round += 1;
            let Some(round) = self.await_round(sources, tell) else {
                return;
            };
            tracing::debug!(?round, "shared memory was sent ahead again");
            if is_once || round.pages_fetched <= round.pages / WORTH_A_ROUND || round.pages_fetched > before / 2 {
                return;
            }
            before = round.pages_fetched;
        }
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        // A connection outlives the image. Without the memory, its next request fails.
        self.tasks.images.set_shared(self.request.image, Vec::new());
        self.tasks.images.remove(self.request.image);
    }
}
