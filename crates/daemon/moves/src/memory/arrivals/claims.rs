//! Asks other nodes which images they need, where the claims of their pagers do not tell.
//!
//! A holder drops an image when all its clients have released it. That is not enough after the death of a daemon: the
//! client's may have died before its release, and the holder's has forgotten who had claimed the image. And a node that
//! a process has left must keep its claims until the process's new node has claimed the same images.

use crate::memory::Arrivals;
use dunlin_pager::spaces::Withdrawn;
use dunlin_peers::{LOOK_WITHIN, request};
use dunlin_proto::ids::{ImageId, Pid, Slot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often to ask whether others have claimed an image.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The most images in one request.
pub(crate) const IMAGES_AT_ONCE: usize = 1000;

/// Asks a node which of these images it needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetNeeded {
    /// The images.
    pub images: Vec<ImageId>,
}

/// An image that a node needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Needed {
    /// The image.
    pub image: ImageId,
    /// Whether its holder knows of all processes there that need it.
    pub is_claimed: bool,
}

request!(GetNeeded, "needed images", Vec<Needed>);

impl Arrivals {
    /// Which of these images this node needs.
    pub(crate) fn needed_here(&self, images: &[ImageId]) -> Vec<Needed> {
        let needed = |image: &ImageId| {
            // Without its journal, a process cannot be served. A later daemon may be able to read it.
            let needed = self
                .tasks
                .pager
                .needs(*image)
                .or(self.has_unread_journals.load(Ordering::Relaxed).then_some(true));
            needed.map(|is_claimed| Needed {
                image: *image,
                is_claimed,
            })
        };
        images.iter().filter_map(needed).collect()
    }

    /// Keeps the claims of address spaces whose processes have moved on, until the new node has claimed the older images
    /// itself. `to` is that node; if it is not known, all nodes are asked.
    pub fn hand_over(self: &Arc<Self>, withdrawn: BTreeMap<Pid, Withdrawn>, to: Option<Slot>) {
        if withdrawn.is_empty() {
            return;
        }
        let images: Vec<ImageId> = withdrawn.values().flat_map(|space| space.claims.images()).collect();
        let (weak, span) = (Arc::downgrade(self), tracing::Span::current());
        let keep = move || {
            let _in_span = span.entered();
            while weak
                .upgrade()
                .is_some_and(|arrivals| !arrivals.are_claimed(&images, to))
            {
                std::thread::sleep(LOOK_EVERY);
            }
            // The holder of a loan asks the nodes at different moments, and must not miss both of these.
            if images.iter().any(|it| it.is_loan()) {
                std::thread::sleep(2 * LOOK_WITHIN);
            }
            // Until now, a later daemon would have done the same.
            for space in withdrawn.values() {
                space.observer.let_go(space.id);
            }
            drop(withdrawn);
        };
        if let Err(error) = dunlin_sys::threads::spawn("hand-over", keep) {
            tracing::error!(%error, "older images may be released too early");
        }
    }

    /// Whether no process on the node `to` waits for the first connection to one of these images.
    fn are_claimed(&self, images: &[ImageId], to: Option<Slot>) -> bool {
        images.chunks(IMAGES_AT_ONCE).all(|images| {
            let request = GetNeeded {
                images: images.to_vec(),
            };
            let answers = match to {
                Some(to) => vec![(to, self.tasks.peers.ask_within(to, &request, LOOK_WITHIN))],
                None => self.tasks.peers.ask_others(&request, LOOK_WITHIN),
            };
            answers.into_iter().all(|(_, answer)| match answer {
                Ok(needed) => needed.iter().all(|needed| needed.is_claimed),
                Err(_) => false,
            })
        })
    }
}
