//! Carries out the calls of other nodes on this node's files.
//!
//! Each connection has a thread. A call names one component of a path, and follows no link. So it cannot leave the nest's
//! root directory.

mod data;
mod locks;
mod names;
mod nodes;
mod table;

use crate::errno;
use crate::wire::{FileAnswer, FileCall, FileReply, FileRequest, Greeting, MAX_FRAME, MAX_LANES, ROOT};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_transport::Channel;
use rustix::io::{Errno, Result};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use table::Table;

/// How long a client may pause within a frame.
const PATIENCE: Duration = Duration::from_secs(30);

/// The files of this node, as other nodes use them.
pub(crate) struct Server {
    pub table: Table,
    sessions: Mutex<BTreeMap<Slot, Arc<Session>>>,
}

/// What the server keeps for one client.
struct Session {
    client: u64,
    holder: u64,
    /// The number and the reply of the last request of each lane. A lane is locked while its request is carried out.
    lanes: Vec<Mutex<(u64, Vec<u8>)>>,
}

/// One call of a client.
struct Errand<'a> {
    table: &'a Table,
    holder: u64,
    rights: Option<&'a Rights>,
}

impl Server {
    /// `root` is the nest's root directory.
    pub fn new(root: OwnedFd) -> Result<Server> {
        Ok(Server {
            table: Table::new(root)?,
            sessions: Mutex::default(),
        })
    }

    /// Closes everything of the nodes that are not listed.
    pub fn keep_only(&self, living: &[Slot]) {
        let mut sessions = lock(&self.sessions);
        let (kept, dead) = std::mem::take(&mut *sessions)
            .into_iter()
            .partition(|(node, _)| living.contains(node));
        *sessions = kept;
        drop(sessions);
        BTreeMap::into_values(dead).for_each(|session| self.table.remove_holder(session.holder));
    }

    /// Answers a client until the connection ends.
    pub fn serve(&self, from: Slot, mut channel: Channel) -> io::Result<()> {
        // The umask of this thread is that of the caller.
        dunlin_sys::namespace::unshare_directories()?;
        channel.set_read_timeout(Some(PATIENCE))?;
        channel.set_write_timeout(Some(PATIENCE))?;
        let session = self.session(from, &frame::read_within(&mut channel, MAX_FRAME)?);
        loop {
            while !channel.is_readable() {
                let mut socket = [rustix::event::PollFd::new(&channel, rustix::event::PollFlags::IN)];
                rustix::io::retry_on_intr(|| rustix::event::poll(&mut socket, None))?;
            }
            let request: FileRequest = frame::read_within(&mut channel, MAX_FRAME)?;
            let lane = session.lanes.get(request.lane as usize);
            let mut last = lock(lane.ok_or(io::ErrorKind::InvalidData)?);
            // An older request comes from a connection that the client has given up.
            if request.number < last.0 || !self.table.has_holder(session.holder) {
                return Ok(());
            }
            if request.number > last.0 {
                let errand = Errand {
                    table: &self.table,
                    holder: session.holder,
                    rights: request.rights.as_ref(),
                };
                let reply: FileReply = errand.carry_out(request.call).map_err(Errno::raw_os_error);
                *last = (request.number, frame::encode(&reply)?);
            }
            channel.write_all(&last.1)?;
            channel.flush()?;
        }
    }

    fn session(&self, from: Slot, greeting: &Greeting) -> Arc<Session> {
        let mut sessions = lock(&self.sessions);
        if let Some(session) = sessions.get(&from).filter(|known| known.client == greeting.client) {
            return session.clone();
        }
        let session = Arc::new(Session {
            client: greeting.client,
            holder: self.table.add_holder(),
            lanes: (0..MAX_LANES).map(|_| Mutex::default()).collect(),
        });
        let errand = Errand {
            table: &self.table,
            holder: session.holder,
            rights: None,
        };
        for path in &greeting.pins {
            // A directory that is gone gives ESTALE.
            let _ = crate::names_of(path).try_fold(ROOT, |parent, name| errand.find(parent, name).map(|it| it.node));
        }
        let old = sessions.insert(from, session.clone());
        drop(sessions);
        if let Some(old) = old {
            self.table.remove_holder(old.holder);
        }
        session
    }
}

impl Errand<'_> {
    fn carry_out(&self, call: FileCall) -> Result<FileAnswer> {
        use FileAnswer::{Bytes, Created, Done, Entries, Locks, Node, Number, Space};
        let (table, holder, done) = (self.table, self.holder, |()| Done);
        match call {
            FileCall::Lookup(at) => self.find(at.parent, &at.name).map(Node),
            FileCall::Hold(node) => self.hold(node).map(Node),
            FileCall::Forget(nodes) => {
                table.forget(holder, &nodes);
                Ok(Done)
            }
            FileCall::Locate(node) => nodes::path_of(&table.any_node(node)?.file).map(Bytes),
            FileCall::Attributes(node) => self.attributes(node).map(Node),
            FileCall::Change { node, opening, change } => self.change(node, opening, change).map(Node),
            FileCall::ReadLink(node) => self.read_link(node).map(Bytes),
            FileCall::Space(node) => self.space(node).map(Space),
            FileCall::Make { at, what, umask } => self.make(&at, &what, umask).map(Node),
            FileCall::Remove { at, is_directory } => self.remove(&at, is_directory).map(done),
            FileCall::Rename { from, to, flags } => self.rename(&from, &to, flags).map(done),
            FileCall::GetExtended { node, name } => self.get_extended(node, name.as_deref()).map(Bytes),
            FileCall::SetExtended {
                node,
                name,
                value,
                flags,
            } => self.set_extended(node, &name, value.as_deref(), flags).map(done),
            FileCall::Open { node, flags } => self.open(node, flags).map(Number),
            FileCall::Create { at, flags, mode, umask } => self
                .create(&at, flags, mode, umask)
                .map(|(node, opening)| Created(node, opening)),
            FileCall::Adopt(openings) => table.adopt(holder, &openings).map(done),
            FileCall::Close(opening) => {
                table.close(holder, opening);
                Ok(Done)
            }
            FileCall::Read {
                opening,
                offset,
                length,
            } => self.read(opening, offset, length).map(Bytes),
            FileCall::Write { opening, offset, bytes } => self.write(opening, offset, &bytes).map(Number),
            FileCall::Sync { opening, is_data_only } => self.sync(opening, is_data_only).map(done),
            FileCall::List {
                opening,
                offset,
                length,
            } => self.list(opening, offset, length).map(Entries),
            FileCall::Allocate {
                opening,
                mode,
                offset,
                length,
            } => self.allocate(opening, mode, offset, length).map(done),
            FileCall::Seek {
                opening,
                offset,
                is_to_hole,
            } => self.seek(opening, offset, is_to_hole).map(Number),
            FileCall::Lock { opening, locker, lock } => self.lock(opening, locker, lock).map(done),
            FileCall::TestLock { opening, locker, lock } => self.test_lock(opening, locker, lock).map(Locks),
            FileCall::Records { node, process } => self.records(node, process).map(Locks),
            FileCall::ReleaseRecords { node, process } => {
                table.set_records((holder, node, process), None);
                Ok(Done)
            }
        }
    }

    /// Runs `act` with the rights of the calling process.
    fn as_caller<T>(&self, act: impl FnOnce() -> Result<T>) -> Result<T> {
        match self.rights {
            Some(rights) => rights.lend(act).map_err(errno)?,
            None => act(),
        }
    }

    fn user(&self) -> u32 {
        self.rights.map_or(0, |rights| rights.user)
    }
}

/// The path by which calls without a variant for descriptors reach this very file, also a symbolic link.
fn link_of(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
