//! Records that are stored without a message to init, which would take too long for a freeze.
//!
//! They are appended to a [`Tape`] that init holds. Init gets them before any other request to its store. If this daemon dies
//! first, the next one sends them before it reads anything.

use super::connection::Connection;
use super::failure::expect_done;
use crate::wire::Request;
use dunlin_sys::tape::Tape;
use std::io;
use std::os::fd::AsFd;

/// The label of the tape in init's store. It names the version of the log: the label and the bytes of each record, each
/// behind its length.
pub(super) const LABEL: &str = "backlog-1";
/// The longest log, and how much of it is resident from the start.
const MAX_BYTES: usize = 4 << 20;
const RESIDENT_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Backlog(Tape);

impl Backlog {
    /// Sends the backlog of an earlier daemon, and begins a new one.
    pub(super) fn start(init: &Connection) -> io::Result<Backlog> {
        if let Some(memfd) = init.ask(Request::Fetch { label: LABEL.into() }, &[])?.fds.pop() {
            match Tape::open(memfd) {
                Ok(tape) => Backlog(tape).flush(init)?,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::error!(%error, "the last records of an earlier daemon cannot be read");
                }
                Err(error) => return Err(error),
            }
        }
        let mut tape = Tape::new()?;
        tape.reserve(RESIDENT_BYTES);
        let (label, blob) = (LABEL.into(), Vec::new());
        expect_done(init.ask(Request::Store { label, blob }, &[tape.as_fd()])?.answer)?;
        Ok(Backlog(tape))
    }

    /// Stores a record, so that it outlives this daemon. Returns `false` if there is no room for it.
    pub(super) fn add(&mut self, init: &Connection, label: &str, bytes: &[u8]) -> io::Result<bool> {
        let lengths = [label.len(), bytes.len()].map(usize::to_le_bytes);
        let entry = [&lengths[0], label.as_bytes(), &lengths[1], bytes].concat();
        dunlin_sys::fuse::step();
        let is_stored = self.0.len() + entry.len() <= MAX_BYTES && self.0.append(&entry).is_ok();
        // A daemon that has replaced this one may have read the tape already.
        init.check_open().map(|()| is_stored)
    }

    /// Sends all records to init. If the daemon dies meanwhile, they are sent twice, which does no harm.
    pub(super) fn flush(&mut self, init: &Connection) -> io::Result<()> {
        let log = self.0.log();
        let mut rest = log.as_slice();
        while let (Some(label), Some(blob)) = (take_field(&mut rest), take_field(&mut rest)) {
            let (label, blob) = (String::from_utf8_lossy(label).into(), blob.into());
            init.tell(Request::Store { label, blob }, &[])?;
        }
        self.0.clear();
        Ok(())
    }
}

fn take_field<'a>(log: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = log.split_first_chunk()?;
    *log = rest;
    log.split_off(..usize::from_le_bytes(*length))
}
