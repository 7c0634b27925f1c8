//! Signal descriptors, see signalfd(2). A read returns the signals of the process that reads, so the mask is the whole
//! state.

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use dunlin_sys::fdcalls;
use dunlin_sys::procfs::{ParseError, special};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The signals that can be read. Signal N is bit N − 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mask(pub u64);

impl Kind for Mask {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target() == b"anon_inode:[signalfd]")
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let mask = special::signal_mask(&look.glimpse.steady)?;
        Ok(Ok(Captured::State(Mask(mask))))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let made = fdcalls::signalfd(self.0, making.flags.contains(OFlags::NONBLOCK));
        making.during("making a signalfd", made.map_err(Into::into)).map(Ok)
    }

    fn change(&self, _: &Mask, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        let set = making
            .made()
            .and_then(|fd| Ok(fdcalls::set_signalfd(fd.as_fd(), self.0)?));
        making.during("setting a signalfd", set)?;
        Ok(true)
    }

    fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
        Ok(special::signal_mask(info)? == self.0)
    }
}
