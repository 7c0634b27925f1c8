//! Serves the pages of a checkpoint to a program that wakes, and to one that runs already.
//!
//! The commit of a wake removes the file's name. So init keeps the file open until nobody needs a page of it, and a later daemon
//! serves it again.

use super::packs::{Pack, image_in_restore};
use super::pages::StoredImage;
use super::{Checkpoints, Contents, Summary, decode_root, decode_stream, only};
use dunlin_archive::{Block, Packs, ReadError, Reader};
use dunlin_nest::Record;
use dunlin_peers::failure::log;
use dunlin_proto::ids::{ImageId, MoveId};
use dunlin_sys::random;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, OnceLock};

/// A checkpoint whose pages are served. Its descriptors are those of the files.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServedRecord {
    /// That of the wake, or of the restore.
    pub(crate) id: MoveId,
    /// For a restore: the packs, and the stream of the contents.
    pub(crate) point: Option<(Vec<Pack>, Vec<Block>)>,
}

impl Record for ServedRecord {
    const KIND: &'static str = "served";
    const VERSION: u16 = 1;
}

/// The images of one checkpoint in the store.
pub(crate) struct Served {
    tasks: Arc<Tasks>,
    /// That of its record. Each attempt of a wake has another.
    key: String,
    images: Vec<ImageId>,
    damage: Arc<OnceLock<String>>,
}

impl Served {
    /// Why a page could not be read, if that has happened.
    pub(crate) fn damage(&self) -> Option<&str> {
        self.damage.get().map(String::as_str)
    }

    /// The program runs. From now on, an image goes when no node needs it.
    pub(crate) fn settle(self) {
        self.images.iter().for_each(|image| self.tasks.images.settle(*image));
    }

    /// The program sleeps on.
    pub(crate) fn withdraw(self) {
        for image in &self.images {
            self.tasks.images.remove(*image);
        }
        forget(&self.tasks, &self.key);
    }
}

fn forget(tasks: &Tasks, key: &str) {
    log("closing a checkpoint", tasks.nest.shelf::<ServedRecord>().forget(key));
}

impl Checkpoints {
    /// Takes the images out of the contents.
    pub(crate) fn serve(&self, record: &ServedRecord, contents: &mut Contents, packs: &Packs) -> io::Result<Served> {
        let (key, files) = (random().to_string(), packs.0.values().map(|pack| pack.as_fd()));
        self.tasks.nest.shelf().keep(&key, record, &Vec::from_iter(files))?;
        Ok(self.register(key, record, std::mem::take(&mut contents.images), packs))
    }

    /// Goes on with what an earlier daemon has served.
    pub(crate) fn serve_again(&self) -> io::Result<()> {
        for entry in self.tasks.nest.shelf::<ServedRecord>().all()? {
            if self.exists(entry.record.id)? {
                forget(&self.tasks, &entry.key);
                continue;
            }
            let served = self.open_again(&entry.record, entry.fds).and_then(|(packs, stream)| {
                let contents: Contents = decode_stream(&packs, &stream)?;
                Ok(self.register(entry.key, &entry.record, contents.images, &packs))
            });
            // After an error the record stays, and the program waits for a daemon that can read the file.
            log("serving the pages of a woken program", served.map(Served::settle));
        }
        Ok(())
    }

    /// Returns the packs, and the stream of the contents.
    fn open_again(&self, record: &ServedRecord, mut files: Vec<OwnedFd>) -> io::Result<(Packs, Vec<Block>)> {
        if let Some((packs, stream)) = &record.point {
            let opened = packs.iter().zip(files).map(|(pack, file)| pack.open(file.into()));
            return Ok((Packs(opened.collect::<io::Result<_>>()?), stream.clone()));
        }
        let (reader, root) = Reader::open(files.pop().ok_or(io::ErrorKind::NotFound)?.into(), &self.key()?)?;
        Ok((only(reader), decode_root::<Summary>(&root)?.contents))
    }

    fn register(&self, key: String, record: &ServedRecord, mut images: Vec<StoredImage>, packs: &Packs) -> Served {
        for image in images.iter_mut().filter(|_| record.point.is_some()) {
            image.id = image_in_restore(record.id, image.id);
        }
        let ids = images.iter().map(|image| image.id).collect();
        let damage = Arc::new(OnceLock::new());
        let shared_key = Arc::new(key.clone());
        for image in images {
            let (id, arrivals, damage) = (image.id, self.arrivals.clone(), damage.clone());
            let on_error =
                move |error: &ReadError| arrivals.end_readers_of(id, damage.get_or_init(|| error.to_string()));
            let (tasks, shared_key) = (self.tasks.clone(), shared_key.clone());
            let on_unused = move |_| {
                if let Some(key) = Arc::into_inner(shared_key) {
                    forget(&tasks, &key);
                }
            };
            let pages = image.into_pages(packs.clone(), on_error);
            self.tasks.images.register_stored(id, pages, Box::new(on_unused));
        }
        Served {
            tasks: self.tasks.clone(),
            key,
            images: ids,
            damage,
        }
    }
}
