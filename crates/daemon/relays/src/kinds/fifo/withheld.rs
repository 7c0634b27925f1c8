//! Withholds the bytes that a move carries for a named pipe of a file root, until the move is decided.
//!
//! The pipe at the origin outlives the move, and that of a view passes its bytes on when its last user closes it. So the bytes
//! wait in an unnamed pipe that init keeps, and enter the named one only if their program runs on this node. Each step moves them
//! by splice(2), so the next daemon can repeat it.

use crate::Relays;
use crate::transfer::{ALL_BYTES, Inspector, or_nothing, pipe, to_pipe};
use dunlin_nest::{Record, Shelf};
use dunlin_peers::watcher::reopen;
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_proto::ids::MoveId;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::pipe_size::resize;
use rustix::fs::OFlags;
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, splice};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

const ARRIVING: &str = "arriving";

/// Init keeps it with the named pipe (O_PATH), and with both ends of the unnamed one.
#[derive(Debug, Serialize, Deserialize)]
struct Withheld;

impl Record for Withheld {
    const KIND: &'static str = "withheld-bytes";
    const VERSION: u16 = 1;
}

/// What one side of a move withholds.
pub struct WithheldBytes {
    relays: Arc<Relays>,
    /// Begins the keys of its records.
    prefix: String,
    /// The IDs of the named pipes. Each process that has one lists its bytes.
    pipes: BTreeSet<u64>,
    may_have_any: bool,
}

/// A named pipe whose bytes a move carries.
struct Carried<'a> {
    id: u64,
    /// A descriptor with which a process reads it.
    reader: OwnedFd,
    bytes: &'a [u8],
}

impl WithheldBytes {
    /// Those of a move away from this node.
    pub fn leaving(relays: &Arc<Relays>, by: MoveId) -> WithheldBytes {
        WithheldBytes::with_prefix(relays, format!("leaving/{by}/"))
    }

    /// Those of a move to this node.
    pub fn arriving(relays: &Arc<Relays>, by: MoveId) -> WithheldBytes {
        WithheldBytes::with_prefix(relays, format!("{ARRIVING}/{by}/"))
    }

    fn with_prefix(relays: &Arc<Relays>, prefix: String) -> WithheldBytes {
        WithheldBytes {
            relays: relays.clone(),
            prefix,
            pipes: BTreeSet::new(),
            may_have_any: false,
        }
    }

    /// Discards the bytes of all moves to this node. None may be under way.
    pub fn discard_arrived(relays: &Arc<Relays>) -> io::Result<()> {
        let mut all = WithheldBytes::with_prefix(relays, format!("{ARRIVING}/"));
        all.recover();
        all.discard()
    }

    /// An earlier daemon has begun the move.
    pub fn recover(&mut self) {
        self.may_have_any = true;
    }

    /// Takes the bytes out that the freeze has copied from the pipes of a stopped process. Returns `false` if another process has
    /// read some since.
    pub fn take_out(&mut self, host: i32, files: &Files) -> io::Result<bool> {
        for carried in self.not_withheld_yet(host, files)? {
            let (outlet, inlet) = self.keep(&carried)?;
            let length = carried.bytes.len();
            or_nothing(splice(
                &carried.reader,
                None,
                &inlet,
                None,
                length,
                SpliceFlags::NONBLOCK,
            ))?;
            let taken = Inspector::default().peek_pipe(outlet.as_fd(), 0, fcntl_getpipe_size(&outlet)?)?;
            if !taken.iter().flat_map(|chunk| &chunk.0).eq(carried.bytes) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Keeps the bytes that have come for the pipes of a blank.
    pub fn take_in(&mut self, host: i32, files: &Files) -> io::Result<()> {
        for carried in self.not_withheld_yet(host, files)? {
            let (_, inlet) = self.keep(&carried)?;
            std::fs::File::from(inlet).write_all(carried.bytes)?;
        }
        Ok(())
    }

    /// Puts the bytes in front of their pipes, because the program runs here next.
    pub fn deliver(&mut self) -> io::Result<()> {
        for key in self.keys()? {
            if let Some(entry) = self.shelf().get(&key)?
                && let [file, outlet, inlet] = &entry.fds[..]
            {
                let reader = reopen(file, OFlags::RDONLY | OFlags::NONBLOCK)?;
                let writer = reopen(file, OFlags::WRONLY | OFlags::NONBLOCK)?;
                or_nothing(splice(&reader, None, inlet, None, ALL_BYTES, SpliceFlags::NONBLOCK))?;
                to_pipe(outlet.as_fd(), writer.as_fd(), true)?;
            }
            self.shelf().forget(key)?;
        }
        Ok(())
    }

    /// Forgets the bytes, because the program runs elsewhere.
    pub fn discard(&mut self) -> io::Result<()> {
        self.keys()?.into_iter().try_for_each(|key| self.shelf().forget(key))
    }

    fn not_withheld_yet<'a>(&mut self, host: i32, files: &'a Files) -> io::Result<Vec<Carried<'a>>> {
        let mut all = Vec::new();
        for (description, number) in files.descriptions.iter().zip(files.numbers()) {
            let DescriptionKind::Fifo(fifo) = &description.kind else {
                continue;
            };
            let Some(bytes) = fifo.carried().filter(|_| self.pipes.insert(fifo.id)) else {
                continue;
            };
            let in_flight = || io::Error::other("bytes wait in a named pipe whose descriptor is in flight");
            let reader = take_descriptor(host, number.ok_or_else(in_flight)?)?;
            let id = fifo.id;
            all.push(Carried { id, reader, bytes });
        }
        Ok(all)
    }

    /// Returns the ends of a pipe that has room for the bytes, and for all that the named pipe may get meanwhile.
    fn keep(&mut self, carried: &Carried<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
        let (outlet, inlet) = pipe()?;
        let capacity = fcntl_getpipe_size(&carried.reader)?;
        resize(&inlet, capacity + capacity.max(carried.bytes.len()))?;
        let file = reopen(&carried.reader, OFlags::PATH)?;
        self.may_have_any = true;
        let key = format!("{}{}", self.prefix, carried.id);
        let descriptors = [&file, &outlet, &inlet].map(AsFd::as_fd);
        self.shelf().keep(key, &Withheld, &descriptors)?;
        Ok((outlet, inlet))
    }

    fn keys(&self) -> io::Result<Vec<String>> {
        let mut keys = match self.may_have_any {
            true => self.shelf().keys()?,
            false => Vec::new(),
        };
        keys.retain(|key| key.starts_with(&self.prefix));
        Ok(keys)
    }

    fn shelf(&self) -> Shelf<Withheld> {
        self.relays.nest.shelf()
    }
}
