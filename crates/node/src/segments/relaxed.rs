//! The opt-in to release consistency: madvise(2) with [`MADV_RELEASE_CONSISTENCY`](shared::MADV_RELEASE_CONSISTENCY).
//! `docs/shared-memory.md` says what the program promises by it.

use super::Sharing;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::shared::Memory;
use dunlin_sys::PAGE;
use dunlin_sys::mutex::lock;
use dunlin_sys::shared;
use rustix::io::Errno;
use std::time::{Duration, Instant};

impl Sharing {
    /// Relaxes the memory that a task has mapped in this range.
    ///
    /// # Errors
    ///
    /// EINVAL unless the range is all of one anonymous shared memory. EBUSY if other nodes use the memory already.
    pub fn relax(&self, host: i32, address: u64, length: u64) -> Result<(), Errno> {
        let place = self.places(host).into_iter().find(|place| place.start == address);
        let place = place
            .filter(|place| matches!(place.memory, Memory::Anonymous(_)))
            .ok_or(Errno::INVAL)?;
        let file = place.open(host).map_err(|_| Errno::INVAL)?;
        let bytes = place.end - place.start;
        if length.checked_next_multiple_of(PAGE) != Some(bytes) || rustix::fs::fstat(&file)?.st_size as u64 != bytes {
            return Err(Errno::INVAL);
        }
        let _changing = lock(&self.changing);
        match self.table.of_memory(place.memory) {
            Some(_) if !shared::is_relaxed(&file) => Err(Errno::BUSY),
            Some(_) | None => shared::relax(&file).map_err(|_| Errno::INVAL),
        }
    }

    /// Lets all nodes see what was written here, so that a stopped process finds its own writes on its next node.
    pub fn release_writes(&self) -> Result<(), CaptureError> {
        match self.engine.release(Instant::now() + Duration::from_secs(1)) {
            true => Ok(()),
            false => Err(CaptureError::Changed("a node that shares its memory has not answered")),
        }
    }
}
