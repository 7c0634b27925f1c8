//! What an upgrade from release 0.1.0 needs. That release carries streams over connections of their own.
//!
//! Its daemon keeps output in memory until the origin has it, and would lose that at its own upgrade. So an upgraded
//! origin still takes such output. It has no input to send, because its callers were lost with the last daemon.

use super::{Streams, role_of};
use crate::relays::Relays;
use crate::runs::consoles::Consoles;
use dunlin_nest::{Entry, Nest, Record};
use dunlin_process::relaying::Role;
use dunlin_proto::frame;
use dunlin_proto::stream::{StreamFrame, StreamKind, StreamOpen, StreamRef};
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use rustix::pipe::{PipeFlags, pipe_with};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::sync::{Arc, Mutex};

/// A stream of another node's run, as release 0.1.0 has kept it. The descriptor is the far end of a pipe, or a master.
#[derive(Debug, Serialize, Deserialize)]
struct RelayRecord {
    stream: StreamRef,
}

impl Record for RelayRecord {
    const KIND: &'static str = "relay";
    const VERSION: u16 = 1;
}

/// Serves nodes of protocol 7, and takes over what such a daemon has left on this one.
pub struct Protocol7 {
    streams: Arc<Streams>,
    relays: Arc<Relays>,
    consoles: Arc<Consoles>,
    /// How many bytes each of their relays has delivered. A new connection repeats some.
    received: Mutex<BTreeMap<u64, Arc<Mutex<u64>>>>,
}

impl Protocol7 {
    /// Knows no relay yet.
    pub(super) fn new(streams: Arc<Streams>, relays: Arc<Relays>, consoles: Arc<Consoles>) -> Protocol7 {
        let received = Mutex::default();
        Protocol7 {
            streams,
            relays,
            consoles,
            received,
        }
    }

    /// Turns the old records into proxies and consoles. A daemon that is killed meanwhile leaves the rest to the next.
    /// The consoles must have been restored.
    pub fn migrate(&self, nest: &Nest) -> io::Result<()> {
        let (shelf, relays) = (nest.shelf::<RelayRecord>(), &self.relays);
        for Entry { key, record, fds, .. } in shelf.all()? {
            let stream = record.stream;
            match fds.into_iter().next() {
                Some(far) if stream.stream != StreamKind::Tty => {
                    relays.adopt_stream(stream, role_of(stream.stream), far)?;
                }
                Some(master) if self.consoles.of(stream.run).is_none() => {
                    let (far, screen) = pipe_with(PipeFlags::CLOEXEC)?;
                    relays.adopt_stream(stream, Role::Writer, far)?;
                    self.consoles.add(stream.run, None, [master, screen], None)?;
                }
                Some(_) | None => {}
            }
            shelf.forget(key)?;
        }
        Ok(())
    }

    /// Serves the connection of a relay until it ends.
    pub fn serve(&self, open: StreamOpen, channel: &Channel) -> io::Result<()> {
        let send = |frame: StreamFrame| frame::write(&mut &*channel, &frame);
        let mut pipe = None;
        if open.stream.stream != StreamKind::Stdin {
            match self.streams.open_here(open.stream, Role::Writer)? {
                Some(fd) => pipe = Some(File::from(fd)),
                None => return send(StreamFrame::Close),
            }
        }
        let received = lock(&self.received).entry(open.relay).or_default().clone();
        let (mut position, mut frames) = (open.acked, BufReader::new(channel));
        send(StreamFrame::Resume {
            received: position,
            top: None,
        })?;
        if pipe.is_none() {
            send(StreamFrame::End)?;
        }
        loop {
            match (frame::read(&mut frames)?, &mut pipe) {
                (StreamFrame::Data(bytes), Some(pipe)) => {
                    let mut received = lock(&received);
                    let known = received.saturating_sub(position) as usize;
                    if pipe.write_all(bytes.get(known..).unwrap_or_default()).is_err() {
                        return send(StreamFrame::Close);
                    }
                    position += bytes.len() as u64;
                    *received = position.max(*received);
                    drop(received);
                    send(StreamFrame::Taken(position))?;
                }
                (StreamFrame::Flush(number), _) => send(StreamFrame::Flushed(number))?,
                (StreamFrame::Leave, _) => send(StreamFrame::Left)?,
                (StreamFrame::Unread { bytes, .. }, _) if !bytes.is_empty() => {
                    tracing::warn!(
                        bytes = bytes.len(),
                        "a process has left unread input on a node of protocol 7"
                    );
                }
                (StreamFrame::Unused, _) => break,
                _ => {}
            }
        }
        lock(&self.received).remove(&open.relay);
        Ok(())
    }
}
