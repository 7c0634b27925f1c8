//! Keeps other processes from the files in /dev/shm that travel as copies. The copy would miss what they do after the freeze.
//!
//! An open(2) waits, and then finds the file on its new node. Other changes fail with EBUSY, because their callers hold locks
//! of the kernel that the move needs.

use crate::SharedMemory;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::Label;
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileId;
use dunlin_process::memory::shared::Memory;
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The files that one move holds.
pub struct Departure {
    sharing: Arc<SharedMemory>,
    files: BTreeMap<FileId, OwnedFd>,
}

impl Departure {
    /// It holds nothing yet.
    pub fn new(sharing: Arc<SharedMemory>) -> Departure {
        let files = BTreeMap::new();
        Departure { sharing, files }
    }

    /// For a file of a stopped process. Only one of the shm service that has a name is held.
    pub fn hold(&mut self, id: FileId) -> Result<(), CaptureError> {
        let (shm, memory) = (&self.sharing.shm, Memory::File(id));
        if !shm.serves(memory) || self.files.contains_key(&id) {
            return Ok(());
        }
        // The process may have closed it since its plan was made.
        let Some(file) = shm.in_use(id.1).ok().filter(has_name) else {
            return Ok(());
        };
        let _changing = self.sharing.names.changing();
        if self.sharing.has(memory) || !lock(&shm.departing).insert(id.1) {
            return Err(CaptureError::Changed(
                "another node has just opened its file in /dev/shm",
            ));
        }
        self.sharing.close_monopoly();
        let labelled = shm.label(&file, &Label::Held);
        // A removal may have missed the label.
        match has_name(&file) {
            true => drop(self.files.insert(id, file)),
            false => _ = lock(&shm.departing).remove(&id.1),
        }
        Ok(labelled?)
    }

    /// Lets go of the other files. One that has lost its name has left.
    pub fn keep_only(&mut self, travels: impl Fn(FileId) -> bool) {
        self.files.retain(|id, file| {
            if travels(*id) {
                return true;
            }
            // The next call on the file removes a label that has stayed.
            let _ = match has_name(file) {
                true => store::make_private(file),
                false => store::set_label(file, &Label::Dropped),
            };
            // A listing of all nodes may have missed the name on its way.
            self.sharing.union.iter().for_each(|union| union.note_change(b""));
            lock(&self.sharing.shm.departing).remove(&id.1);
            false
        });
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        self.keep_only(|_| false);
    }
}

fn has_name(file: &OwnedFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|it| it.st_nlink > 0)
}
