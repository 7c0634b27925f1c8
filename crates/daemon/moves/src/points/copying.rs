//! Copies restore points between nodes. The node that lacks one fetches the packs that it does not have, as they are.

use super::making::Saved;
use super::{Pack, Point, Rank, RestorePoints, Series, unreadable};
use crate::checkpoints::decode_root;
use dunlin_cluster::services::is_open;
use dunlin_peers::failure::{failure, log, nest_failure, unreachable};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::form;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::register::Instance;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::sync::Arc;
use std::time::Duration;

const PIECE_BYTES: u64 = 1 << 20;
const PIECE_WITHIN: Duration = Duration::from_secs(60);
/// All memory of a program may have to cross a slow link.
const FETCHED_WITHIN: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
struct Bytes(#[serde(with = "dunlin_proto::bytes")] Vec<u8>);

/// Asks a node which points of a series it has.
#[derive(Debug, Serialize, Deserialize)]
struct ListSeries(Series);

request!(ListSeries, "series of checkpoints", Vec<(Rank, MoveId)>);

/// Asks for the root of a point.
#[derive(Debug, Serialize, Deserialize)]
struct ReadRoot(MoveId);

request!(ReadRoot, "read checkpoint", Bytes);

/// Asks for the bytes of a pack from an offset on.
#[derive(Debug, Serialize, Deserialize)]
struct ReadPack(MoveId, u64);

request!(ReadPack, "read pack", Bytes);

/// Has a node fetch a point from the caller.
#[derive(Debug, Serialize, Deserialize)]
struct FetchPoint(MoveId);

request!(FetchPoint, "fetch checkpoint", ());

/// Has a node delete the points of a series that are older than this.
#[derive(Debug, Serialize, Deserialize)]
struct DropOlder(Series, Rank);

request!(DropOlder, "drop checkpoints", ());

impl RestorePoints {
    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ListSeries(series)| {
            let all = this.shelf.all().into_iter().filter(|point| point.series == series);
            Ok(all.map(|point| (point.rank, point.id)).collect())
        });
        handlers.add(self, |this, _, ReadRoot(id)| {
            form::encode(&*this.point(id)?).map(Bytes).map_err(nest_failure)
        });
        handlers.add(self, |this, _, ReadPack(id, offset)| {
            let read = || {
                let (mut file, mut piece) = (File::open(this.shelf.pack_path(id))?, Vec::new());
                file.seek(io::SeekFrom::Start(offset))?;
                file.take(PIECE_BYTES).read_to_end(&mut piece).map(|_| Bytes(piece))
            };
            read().map_err(|error| unreadable(id, &error))
        });
        handlers.add(self, |this, from, FetchPoint(id)| this.fetch(id, from).map(drop));
        handlers.add(self, |this, _, DropOlder(series, rank)| {
            this.drop_older(series, rank).map_err(nest_failure)
        });
    }

    fn drop_older(&self, series: Series, rank: Rank) -> io::Result<()> {
        self.shelf.remove(|point| point.series == series && point.rank < rank)
    }

    /// The points of a series on the nodes that answer, each with such a node. The newest is the first, and so is this node.
    pub(super) fn survey(&self, series: Series) -> Vec<(Rank, MoveId, Slot)> {
        let (peers, mut all) = (&self.tasks.peers, Vec::new());
        let nodes = [peers.others(), vec![peers.own()]].concat();
        for (node, answer) in peers.ask_all(&nodes, &ListSeries(series), LOOK_WITHIN) {
            all.extend(answer.into_iter().flatten().map(|(rank, id)| (rank, id, node)));
        }
        all.sort_by_key(|(rank, _, node)| (Reverse(*rank), *node != peers.own()));
        all
    }

    /// The nodes that have the newest point of a job.
    pub fn holders(&self, instance: Instance) -> BTreeSet<Slot> {
        let all = self.survey(Series::Job(instance.service));
        let newest = all.iter().filter(|(_, id, _)| *id == all[0].1);
        newest.map(|(.., node)| *node).collect()
    }

    /// Deletes all points of a job on the nodes that answer.
    pub fn forget(&self, instance: Instance) {
        let (series, rank) = (Series::Job(instance.service), (u64::MAX, u64::MAX));
        log("deleting the checkpoints of a job", self.drop_older(series, rank));
        self.tasks.peers.ask_others(&DropOlder(series, rank), PIECE_WITHIN);
    }

    /// Has a second node fetch a new point. Those that are older than the one `before` it go.
    pub(super) fn spread(&self, point: &Point, before: Option<Rank>) -> Saved {
        let (peers, table) = (&self.tasks.peers, self.tasks.peers.members.table());
        let (mut row, mut lone) = (point.row(&self.tasks.config.name), None);
        let holders = Vec::from_iter(self.survey(point.series).into_iter().map(|(.., node)| node));
        let mut others = peers.others();
        // A node that has earlier points lacks the least.
        let known = |node: &Slot| holders.iter().position(|it| it == node).unwrap_or(usize::MAX);
        others.sort_by_key(|node| (!is_open(&table, *node), known(node), *node < peers.own()));
        if table.nodes.len() > 1 {
            lone = Some("no other node lives".to_owned());
        }
        let _copying = self
            .checkpoints
            .activities
            .begin(point.first(), "copying it to a second node");
        for node in others {
            match peers.ask_within(node, &FetchPoint(point.id), FETCHED_WITHIN) {
                Ok(()) => {
                    row.nodes.push(peers.name(node));
                    lone = None;
                    break;
                }
                Err(error) => lone = Some(format!("{}: {}", peers.name(node), unreachable(&error).message)),
            }
        }
        if let Some(before) = before {
            log("deleting old checkpoints", self.drop_older(point.series, before));
            // Until another node has a newer one, its old ones are all that would outlast this node.
            if lone.is_none() {
                peers.ask_others(&DropOlder(point.series, before), LOOK_WITHIN);
            }
        }
        Saved { row, lone }
    }

    /// Copies a point from a node, unless this one has it.
    pub(super) fn fetch(&self, id: MoveId, from: Slot) -> Result<Arc<Point>, Failure> {
        let is_whole = |point: &Arc<Point>| {
            from == self.tasks.peers.own() || point.packs.iter().all(|it| self.shelf.has_pack(it.id))
        };
        if let Some(point) = self.shelf.get(id).filter(is_whole) {
            return Ok(point);
        }
        let point = self.read_root(id, from)?;
        let received = self.receive(point, |pack, file| match file {
            Some(file) => self.read_pack(pack, from, file),
            None => Ok(()),
        });
        let name = &self.tasks.config.name;
        received.map_err(|error| {
            failure(
                FailureKind::Other,
                format!("checkpoint {id} cannot be copied to {name}: {error}"),
                None,
            )
        })
    }

    pub(super) fn read_root(&self, id: MoveId, from: Slot) -> Result<Point, Failure> {
        let root = self.tasks.peers.ask_within(from, &ReadRoot(id), PIECE_WITHIN);
        decode_root(&root.map_err(|error| unreachable(&error))?.0).map_err(|error| unreadable(id, &error))
    }

    pub(super) fn read_pack(&self, pack: &Pack, from: Slot, into: &mut dyn Write) -> io::Result<()> {
        let mut offset = 0;
        while offset < pack.bytes {
            let piece = self
                .tasks
                .peers
                .ask_within(from, &ReadPack(pack.id, offset), PIECE_WITHIN);
            let Bytes(piece) = piece.map_err(|error| io::Error::other(unreachable(&error).message))?;
            offset += piece.len() as u64;
            if piece.is_empty() || offset > pack.bytes {
                return Err(io::Error::other(format!("its {pack:?} has another size than it had")));
            }
            into.write_all(&piece)?;
        }
        Ok(())
    }

    /// Stores a point from elsewhere. `read` gets each of its packs, with a new file if this node lacks that one.
    pub(super) fn receive(
        &self,
        point: Point,
        mut read: impl FnMut(&Pack, Option<&mut dyn Write>) -> io::Result<()>,
    ) -> io::Result<Arc<Point>> {
        let (activity, mut new) = (self.checkpoints.activities.begin(point.first(), "fetching"), Vec::new());
        for pack in &point.packs {
            if self.shelf.has_pack(pack.id) {
                read(pack, None)?;
                continue;
            }
            let (unfinished, mut file, _) = self.checkpoints.create()?;
            read(pack, Some(&mut activity.counting(&mut file)))?;
            file.sync_all()?;
            new.push((pack.id, unfinished));
        }
        self.shelf.commit(point, new)
    }
}
