//! Reads the log of a run from all nodes that have a piece of it.
//!
//! A log is one piece at the run's origin, until that node is [drained](super::handover).

mod stamps;

use super::Streams;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_peers::{PeerError, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_runs::logs::{Mark, Piece, PieceRow};
use serde::{Deserialize, Serialize};
use stamps::Stamper;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long a read waits for more output. The reader's connection is checked in between.
const FOLLOW_WITHIN: Duration = Duration::from_secs(1);
/// How long a node may take for one read. It may first wait for the output of others.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// Asks a node for its pieces of the logs of a PID. The reply also says whether those are all.
#[derive(Debug, Serialize, Deserialize)]
struct ListPieces(Pid);

request!(ListPieces, "log pieces", (Vec<PieceRow>, bool));

/// Asks for the bytes from a position on. The reply has the next position too. It is `None` if the piece has left.
#[derive(Debug, Serialize, Deserialize)]
struct ReadPiece {
    piece: Piece,
    from: u64,
    waits: bool,
    wants_times: bool,
}

request!(ReadPiece, "read log", Option<Excerpt>);

#[derive(Debug, Serialize, Deserialize)]
struct Excerpt {
    #[serde(with = "dunlin_proto::bytes")]
    bytes: Vec<u8>,
    /// Their positions count from the first of the bytes.
    marks: Vec<Mark>,
    next: u64,
    is_growing: bool,
}

/// Waits until a piece has all that was written so far. The reply is where its last lines begin, and how many those are.
#[derive(Debug, Serialize, Deserialize)]
struct CompletePiece {
    piece: Piece,
    lines: Option<u64>,
}

request!(CompletePiece, "complete log", (u64, u64));

/// The pieces of one run in their order, each with its node.
pub struct FoundLog {
    /// The PID of the run, and its home.
    place: (Pid, Slot),
    pieces: Vec<(Slot, PieceRow)>,
}

impl FoundLog {
    /// The user of the run.
    pub fn owner(&self) -> u32 {
        self.pieces[0].1.uid
    }
}

/// Takes bytes of a log, with their marks.
type Listener<'a> = &'a mut dyn FnMut(Vec<u8>, &[Mark]) -> io::Result<()>;

fn broken(error: io::Error) -> Failure {
    failure(FailureKind::Other, format!("the log: {error}"), None)
}

impl Streams {
    pub(super) fn serve_logs(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |streams, _, ListPieces(pid)| {
            let (pieces, origin) = (streams.logs.pieces(Some(pid)).map_err(broken)?, streams.peers.own());
            let run = |row: &PieceRow| {
                streams.catalog.get(RunId {
                    origin,
                    nonce: row.piece.nonce,
                })
            };
            // A restore gives a PID of this node to a run of another, whose drain may bring its log here.
            let goes_on_elsewhere = |piece| run(piece).is_none_or(|it| it.is_spread || it.has_checkpoint);
            let is_whole = matches!(&pieces[..], [one] if one.piece.since_ms == 0 && !goes_on_elsewhere(one));
            Ok((pieces, is_whole))
        });
        handlers.add(self, |streams, _, asked: ReadPiece| {
            streams.read_piece(&asked).map_err(broken)
        });
        handlers.add(self, |streams, _, CompletePiece { piece, lines }| {
            let Some(log) = streams.logs.open_piece(piece).map_err(broken)? else {
                return Ok((0, 0));
            };
            streams.complete(&log);
            lines.map_or(Ok((0, 0)), |lines| log.last_lines(lines).map_err(broken))
        });
    }

    fn read_piece(&self, asked: &ReadPiece) -> io::Result<Option<Excerpt>> {
        let Some(mut log) = self.logs.open_piece(asked.piece)? else {
            return Ok(None);
        };
        log.set_position(asked.from)?;
        let is_growing = log.wait(if asked.waits { FOLLOW_WITHIN } else { Duration::ZERO })?;
        let (bytes, next) = (log.read()?, log.position()?);
        // In place of a hole, the bytes are a line that tells of it.
        let is_output = next == asked.from + bytes.len() as u64;
        let mut marks = match asked.wants_times && is_output && !bytes.is_empty() {
            true => self.logs.marks(asked.piece, (asked.from, next))?,
            false => Vec::new(),
        };
        for (position, _) in &mut marks {
            *position = position.saturating_sub(asked.from);
        }
        Ok(Some(Excerpt {
            bytes,
            marks,
            next,
            is_growing,
        }))
    }

    /// Finds the log of the last run with this PID.
    pub fn find_log(&self, pid: Pid, home: Slot) -> Result<FoundLog, Failure> {
        let question = ListPieces(pid);
        let (at_home, mut silence) = match (!self.peers.is_dead(home)).then(|| self.peers.ask(home, &question)) {
            Some(Ok(found)) => (found, None),
            Some(Err(error)) => (Default::default(), Some(error)),
            None => (Default::default(), Some(PeerError::Away(self.peers.name(home)))),
        };
        let mut pieces = Vec::from_iter(at_home.0.into_iter().map(|row| (home, row)));
        if !at_home.1 {
            let mut others = [self.peers.others(), vec![self.peers.own()]].concat();
            others.retain(|node| *node != home);
            for (node, answer) in self.peers.ask_each(&others, &question, dunlin_peers::LOOK_WITHIN) {
                match answer {
                    Ok((rows, _)) => pieces.extend(rows.into_iter().map(|row| (node, row))),
                    Err(error) => silence = Some(error),
                }
            }
        }
        let Some(nonce) = pieces.iter().max_by_key(|it| it.1.last_ms).map(|it| it.1.piece.nonce) else {
            let hint = Some("only `dunlin run -d` makes one");
            let none = || failure(FailureKind::NoProcess, format!("there is no log of {pid}"), hint);
            return Err(silence.map_or_else(none, |error| unreachable(&error)));
        };
        pieces.retain(|(_, row)| row.piece.nonce == nonce);
        pieces.sort_by_key(|(_, row)| row.piece.since_ms);
        // A piece that is being handed over is on two nodes.
        pieces.dedup_by_key(|(_, row)| row.piece);
        let place = (pid, home);
        Ok(FoundLog { place, pieces })
    }

    /// Gives `tell` the output, or its last `lines`. With `follows`, it goes on until the run is over, and tells nothing
    /// now and then, which fails if the reader has gone. With `since_ms`, each line begins with its time, and earlier ones are
    /// left out.
    pub fn read_log(
        &self,
        mut log: FoundLog,
        (follows, mut lines): (bool, Option<u64>),
        since_ms: Option<u64>,
        tell: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let mut stamper = since_ms.map(Stamper::new);
        let tell = &mut |bytes: Vec<u8>, marks: &[Mark]| match &mut stamper {
            Some(stamper) => stamper.tell(&bytes, marks, tell),
            None => tell(bytes),
        };
        let mut positions = BTreeMap::new();
        for &(node, PieceRow { piece, .. }) in log.pieces.iter().rev() {
            let answer = self
                .peers
                .ask_within(node, &CompletePiece { piece, lines }, READ_WITHIN);
            let (from, found) = answer.map_err(|error| unreachable(&error))?;
            positions.insert(piece, from);
            lines = lines.map(|lines| lines.saturating_sub(found));
        }
        if log.pieces[0].1.piece.since_ms != 0 && lines != Some(0) {
            tell(
                b"[dunlin: older output is not kept, or is on a node that does not answer]\n".into(),
                &[],
            )
            .map_err(broken)?;
        }
        let mut waits = false;
        loop {
            let may_grow = log
                .pieces
                .iter()
                .try_fold(false, |may_grow, &(node, PieceRow { piece, .. })| {
                    let from = positions.entry(piece).or_default();
                    let asked = ReadPiece {
                        piece,
                        from: *from,
                        waits,
                        wants_times: since_ms.is_some(),
                    };
                    self.read_on(node, asked, follows, (from, tell))
                        .map(|grows| grows || may_grow)
                });
            let (pid, home) = log.place;
            let now = Some(self.find_log(pid, home)?)
                .filter(|now| now.pieces[0].1.piece.nonce == log.pieces[0].1.piece.nonce);
            let places = |log: &FoundLog| Vec::from_iter(log.pieces.iter().map(|(node, row)| (*node, row.piece)));
            // A node may have handed its pieces over, and be off by now.
            let has_all = |now: &FoundLog| {
                log.pieces
                    .iter()
                    .all(|old| now.pieces.iter().any(|new| new.1.piece == old.1.piece))
            };
            let has_moved = now
                .as_ref()
                .is_some_and(|now| has_all(now) && places(now) != places(&log));
            let may_grow = has_moved || may_grow?;
            match now {
                Some(now) if places(&now) != places(&log) => (log, waits) = (now, false),
                Some(_) if follows && may_grow => waits = true,
                _ => return Ok(()),
            }
            tell(Vec::new(), &[]).map_err(broken)?;
        }
    }

    /// Reads a piece up to its present end. Returns whether it may grow. A piece that was busy is waited for once more, which
    /// spares the search for others.
    fn read_on(
        &self,
        node: Slot,
        mut asked: ReadPiece,
        follows: bool,
        (position, tell): (&mut u64, Listener<'_>),
    ) -> Result<bool, Failure> {
        let began = std::time::Instant::now();
        loop {
            let answer = self.peers.ask_within(node, &asked, READ_WITHIN);
            let Some(Excerpt {
                bytes,
                marks,
                next,
                is_growing,
            }) = answer.map_err(|error| unreachable(&error))?
            else {
                return Ok(false);
            };
            if bytes.is_empty() {
                return Ok(is_growing);
            }
            tell(bytes, &marks).map_err(broken)?;
            (asked.from, *position) = (next, next);
            asked.waits &= follows && began.elapsed() < FOLLOW_WITHIN;
        }
    }
}
