//! The images that this node needs. Their holders ask before they drop an image whose claims may be incomplete.

use super::Registry;
use dunlin_proto::ids::ImageId;
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// For each image, how many families need it, and how many of them have claimed it.
#[derive(Default)]
pub(super) struct Needs(Mutex<BTreeMap<ImageId, (usize, usize)>>);

impl Needs {
    /// Whether an image is needed here. `Some(false)`: not every family that needs it has claimed it yet.
    pub(super) fn get(&self, image: ImageId) -> Option<bool> {
        lock(&self.0).get(&image).map(|(needed, claimed)| needed == claimed)
    }
}

/// The need of one family for one image. It ends when this is dropped.
pub(super) struct Need {
    registry: Arc<Registry>,
    image: ImageId,
    is_claimed: bool,
}

impl Need {
    pub(super) fn new(registry: &Arc<Registry>, image: ImageId) -> Need {
        lock(&registry.needs.0).entry(image).or_default().0 += 1;
        Need {
            registry: registry.clone(),
            image,
            is_claimed: false,
        }
    }

    /// Whether the holder knows our claim, because we have been connected once.
    pub(super) fn is_claimed(&self) -> bool {
        self.is_claimed
    }

    /// The holder knows our claim from now on.
    pub(super) fn claimed(&mut self) {
        if !std::mem::replace(&mut self.is_claimed, true) {
            lock(&self.registry.needs.0).entry(self.image).or_default().1 += 1;
        }
    }
}

impl Drop for Need {
    fn drop(&mut self) {
        let mut needs = lock(&self.registry.needs.0);
        if let Some((needed, claimed)) = needs.get_mut(&self.image) {
            *needed -= 1;
            *claimed -= usize::from(self.is_claimed);
            if *needed == 0 {
                needs.remove(&self.image);
            }
        }
    }
}
