//! Finds a standby for a mirror, and makes this node one.

use super::mounting::UNMOUNTED_WITHIN;
use super::store::BLANK;
use super::{Memory, Part};
use crate::roots::Ticket;
use crate::volumes::{Volumes, WORK_WITHIN, failed};
use dunlin_cluster::services::is_open;
use dunlin_mirror::control::ServerOrder;
use dunlin_mirror::wire::VERSION;
use dunlin_peers::failure::unreachable;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{Members, NodeKey};
use dunlin_proto::mirrors::{ImageKind, Mirror};
use dunlin_proto::volumes::{CopyKind, Volume, VolumeId, VolumeRole};
use dunlin_sys::mutex::lock;
use dunlin_transport::{Endpoint, Identity};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a node that may have an image is waited for, before another one gets a whole copy. Its daemon may be restarting.
const RETURNS_WITHIN: Duration = Duration::from_secs(10);
/// The first and the longest pause before a node is tried again.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// A standby that has followed for so long has not failed early.
const STABLE_AFTER: Duration = Duration::from_secs(60);
const GREET_WITHIN: Duration = Duration::from_secs(3);

/// Asks a node whether it has an image of a mirror.
#[derive(Debug, Serialize, Deserialize)]
struct HasImage(VolumeId);
request!(HasImage, "mirror-has-image", bool);

/// Has a node expect the connection of the owner's server. The reply has its key, a ticket, and the term of its copy.
#[derive(Debug, Serialize, Deserialize)]
struct Follow {
    id: VolumeId,
    term: u64,
    /// Those of the server.
    key: NodeKey,
    version: u32,
    bytes: u64,
}
request!(Follow, "mirror-follow", (NodeKey, Ticket, u64));

/// The thread that applies an owner's writes. None reaches the image after this is dropped.
pub(super) struct Following {
    pub term: u64,
    socket: TcpStream,
    thread: Option<JoinHandle<()>>,
}

impl Following {
    pub fn is_over(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
        self.thread.take().map(JoinHandle::join);
    }
}

/// What an owner remembers of the nodes that it has tried.
#[derive(Default)]
pub(super) struct Search {
    /// When each was tried last, and the pause after that.
    tried: BTreeMap<Slot, (Instant, Duration)>,
    /// Since when it has had no standby.
    since: Option<Instant>,
}

impl Search {
    fn is_due(&self, node: Slot) -> bool {
        self.tried.get(&node).is_none_or(|(at, pause)| at.elapsed() >= *pause)
    }

    fn note_try(&mut self, node: Slot) {
        let recent = self.tried.get(&node).filter(|(at, _)| at.elapsed() < STABLE_AFTER);
        let pause = recent.map_or(FIRST_PAUSE, |(_, pause)| LONGEST_PAUSE.min(*pause * 2));
        self.tried.insert(node, (Instant::now(), pause));
    }

    /// Whether a node has failed several times in a row.
    fn is_unsteady(&self, node: Slot) -> bool {
        let last = self.tried.get(&node);
        last.is_some_and(|(at, pause)| at.elapsed() < STABLE_AFTER && *pause > RETURNS_WITHIN / 2)
    }
}

impl Volumes {
    pub(super) fn serve_pairings(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, HasImage(id)| Ok(this.report_image(id).0.is_some()));
        handlers.add(self, |this, from, wish: Follow| {
            this.expect_owner(from, &wish).map_err(failed)
        });
    }

    /// Returns whether the server fills a copy now.
    pub(super) fn find_standby(
        &self,
        part: &Part,
        search: &mut Search,
        (volume, mirror): (&Volume, &Mirror),
        table: &Members,
    ) -> bool {
        let (peers, hinder) = (&self.tasks.peers, |why| *lock(&part.hindrance) = why);
        let standing = self.status(volume.id).ok().map(|status| status.standing);
        if standing.map(|standing| (standing.role, standing.epoch, standing.offer))
            != Some((VolumeRole::Serving, volume.epoch, None))
        {
            return false;
        }
        let mut nodes = Vec::from_iter(table.nodes.iter().map(|node| node.slot));
        nodes.retain(|node| *node != volume.owner && is_open(table, *node));
        if nodes.is_empty() {
            hinder(Some("no other node lives and takes programs in".into()));
        }
        let is_early = search.since.get_or_insert_with(Instant::now).elapsed() < RETURNS_WITHIN;
        if !nodes.iter().any(|node| search.is_due(*node)) {
            return false;
        }

        let answers = peers.ask_each(&nodes, &HasImage(volume.id), LOOK_WITHIN);
        let copies_on = |node: Slot| {
            let all = table.register.volumes.values();
            let held = all.filter_map(|other| {
                other
                    .mirror
                    .filter(|mirror| other.owner == node || mirror.standby == Some(node))
            });
            held.map(|mirror| mirror.bytes).sum::<u64>()
        };
        let lacking = answers.iter().filter(|(_, answer)| matches!(answer, Ok(false)));
        let lacking = BTreeSet::from_iter(lacking.map(|(node, _)| *node));
        let is_preferred = |node: &Slot| !lacking.contains(node) && !search.is_unsteady(*node);
        if is_early && nodes.iter().any(is_preferred) {
            nodes.retain(is_preferred);
        }
        nodes.sort_by_key(|node| (search.is_unsteady(*node), lacking.contains(node), copies_on(*node)));
        let has_answered = |node: &Slot| answers.iter().any(|(of, answer)| of == node && answer.is_ok());
        nodes.retain(|node| search.is_due(*node) && has_answered(node));
        for node in nodes {
            search.note_try(node);
            match self.pair_with(part, node, mirror.term) {
                Ok(()) => {
                    search.since = None;
                    hinder(None);
                    return true;
                }
                Err(error) => hinder(Some(format!("{}: {error}", peers.name(node)))),
            }
        }
        false
    }

    fn pair_with(&self, part: &Part, node: Slot, term: u64) -> io::Result<()> {
        let server = part.status()?.ok_or(io::ErrorKind::NotConnected)?;
        let wish = Follow {
            id: part.id,
            term,
            key: server.key,
            version: server.version,
            bytes: server.bytes,
        };
        let answer = self.tasks.peers.ask_within(node, &wish, WORK_WITHIN);
        let (key, ticket, last_term) = answer.map_err(|error| io::Error::other(unreachable(&error).message))?;
        let stream = self.roots.dial(node, ticket)?;
        let order = ServerOrder::Pair {
            node,
            key,
            last_term,
            term,
        };
        part.server.ask(order, Some(stream.as_fd())).map(drop)
    }

    /// The image stays as it is until the connection has come, so a late copy of this request does no harm.
    fn expect_owner(self: &Arc<Self>, from: Slot, wish: &Follow) -> io::Result<(NodeKey, Ticket, u64)> {
        if wish.version != VERSION {
            return Err(io::Error::other(format!(
                "it cannot follow a server of version {}",
                wish.version
            )));
        }
        let (id, term, server, bytes) = (wish.id, wish.term, wish.key, wish.bytes);
        self.await_term(id, from, term)?;
        let part = self.part(id)?;
        let mut memory = lock(&part.turn);
        // A move may have begun meanwhile, in a later term.
        let (path, _) = self.await_term(id, from, term)?;
        part.store.check_room(bytes)?;
        self.give_image_up(&part, &path)?;
        if part.store.kind()?.is_none() {
            memory.following = None;
            part.store.reserve(bytes)?;
        }
        let Some(ImageKind::Replica { term: last_term, .. }) = part.store.kind()? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        drop(memory);

        let (identity, this) = (Identity::temporary()?, self.clone());
        let key = identity.public();
        let ticket = self.roots.expect_connection(move |stream| {
            let endpoint = Endpoint::new(&identity, move |key| *key == server);
            let (channel, _) = endpoint.accept(stream, Instant::now() + GREET_WITHIN)?;
            this.follow(&part, channel, (from, bytes), [last_term, term])
        })?;
        Ok((key, ticket, last_term))
    }

    /// Fails unless the register has, or soon gets, this owner and this term.
    pub(super) fn await_term(&self, id: VolumeId, owner: Slot, term: u64) -> io::Result<(String, Mirror)> {
        let has_term = |table: &Members| {
            let mut all = table.register.volumes.values();
            all.any(|volume| volume.id == id && volume.mirror.is_some_and(|mirror| mirror.term >= term))
        };
        self.tasks.peers.members.wait_until(LOOK_WITHIN, has_term);
        let (path, volume, mirror) = self.find_mirror(id)?;
        match (volume.owner, mirror.term) == (owner, term) {
            true => Ok((path, mirror)),
            false => Err(io::Error::other("it has another term of the mirror")),
        }
    }

    /// Unmounts an image that a move has left, so that it can be overwritten.
    pub(super) fn give_image_up(&self, part: &Part, path: &str) -> io::Result<()> {
        if !part.is_mounted() {
            return Ok(());
        }
        let status = self.status(part.id)?;
        if (status.standing.copy, status.standing.offer, status.is_receiving) != (CopyKind::Old, None, false) {
            return Err(io::Error::other("it is still busy with the last move"));
        }
        self.check_view_unused(part.id)?;
        part.check_no_snapshot()?;
        part.store.set_kind(BLANK)?;
        self.uncover_directory(part, path, UNMOUNTED_WITHIN)
    }

    /// The view is mounted anew whenever the image is mounted or unmounted below it.
    pub(super) fn check_view_unused(&self, id: VolumeId) -> io::Result<()> {
        match self.any_view_user(id) {
            Some(pid) => Err(io::Error::other(format!("process {pid} uses it there from afar"))),
            None => Ok(()),
        }
    }

    fn follow(
        &self,
        part: &Arc<Part>,
        channel: dunlin_transport::Channel,
        (owner, bytes): (Slot, u64),
        [last_term, term]: [u64; 2],
    ) -> io::Result<()> {
        let memory: &mut Memory = &mut lock(&part.turn);
        self.await_term(part.id, owner, term)?;
        let replica = move |is_whole| ImageKind::Replica { term, is_whole };
        // The owner compares only what a copy of the last term lacks. A whole copy of this one may be current.
        let kind = part.store.kind()?.filter(|kind| *kind != replica(true));
        if !matches!(kind, Some(ImageKind::Replica { term, .. }) if term == last_term) {
            return Err(io::Error::other("the image has changed"));
        }
        memory.following = None;
        part.store.set_kind(replica(false))?;
        let image = part.store.open(Some(bytes))?;
        let (socket, followed) = (channel.socket().try_clone()?, part.clone());
        let thread = dunlin_sys::threads::spawn("standby", move || {
            let Err(error) =
                dunlin_mirror::standby::follow(&channel, &image, &|| followed.store.set_kind(replica(true)));
            tracing::info!(id = followed.id.0, term, %error, "a mirror is followed no more");
        })?;
        memory.following = Some(Following {
            term,
            socket,
            thread: Some(thread),
        });
        Ok(())
    }
}
