//! Frees a drained node of the runs that it has started, and of its logs.
//!
//! A run whose output goes to a log is *spread*: from then on, each node logs the output of its own processes, as a new
//! piece. The pieces and rows that this node has go to one other.

use super::Streams;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_peers::timers;
use dunlin_peers::{ANSWER_WITHIN, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, RunRow};
use dunlin_proto::ids::Slot;
use dunlin_runs::catalog::AddRuns;
use dunlin_runs::logs::{PieceRow, Reader};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long the other nodes may take to send their last output, and how often they are told.
const SPREAD_WITHIN: Duration = Duration::from_secs(10);
const TELL_EVERY: Duration = Duration::from_millis(100);
/// How long the receiver of a piece may take to make it durable.
const STORE_WITHIN: Duration = Duration::from_secs(30);
const ROWS_AT_ONCE: usize = 1000;

/// Has a node log the output of these runs itself.
#[derive(Debug, Serialize, Deserialize)]
struct SpreadRuns(Vec<RunRow>);

request!(SpreadRuns, "spread runs", ());

/// Brings bytes of a piece. It gets its name, durably, with the first request that has none.
#[derive(Debug, Serialize, Deserialize)]
struct PutPiece {
    row: PieceRow,
    /// Whether the bytes are those of its times.
    is_of_times: bool,
    at: u64,
    #[serde(with = "dunlin_proto::bytes")]
    bytes: Vec<u8>,
}

request!(PutPiece, "put log", ());

fn broken(error: io::Error) -> Failure {
    failure(FailureKind::Other, format!("a log is not handed over: {error}"), None)
}

impl Streams {
    pub(super) fn serve_handover(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |streams, _, SpreadRuns(rows)| {
            rows.iter().for_each(|row| streams.catalog.add(row, false));
            streams
                .relays
                .log_here(&BTreeSet::from_iter(rows.iter().map(|row| row.run)));
            Ok(())
        });
        handlers.add(self, |streams, _, put: PutPiece| {
            let received = match put.is_of_times {
                true => streams.logs.receive_times(put.row.piece, put.at, &put.bytes),
                false => streams.logs.receive(&put.row, put.at, &put.bytes),
            };
            received.map_err(broken)
        });
    }

    /// For a node without programs. `to` gets the logs, and `tell` hears how many are left. A run that a silent node
    /// still writes to stays here.
    pub fn hand_over(&self, to: Slot, mut tell: impl FnMut(usize)) -> Result<(), Failure> {
        timers::wait_until(SPREAD_WITHIN, TELL_EVERY, || self.spread());
        // A run that sleeps may have no pipes any more. Its wake must begin a new piece all the same.
        for row in self.catalog.asleep() {
            self.catalog.add(&RunRow { is_spread: true, ..row }, false);
        }
        let rows = self.catalog.rows();
        for some in rows.chunks(ROWS_AT_ONCE) {
            let request = AddRuns(some.iter().map(|row| (row.clone(), false)).collect());
            self.peers.ask(to, &request).map_err(|error| unreachable(&error))?;
        }
        let pieces = self.logs.pieces(None).map_err(broken)?;
        for (done, row) in pieces.iter().enumerate() {
            tell(pieces.len() - done);
            self.send_piece(to, row)?;
        }
        Ok(())
    }

    /// Returns whether there is nothing to wait for.
    fn spread(&self) -> bool {
        let runs = self.runs.logged();
        let rows = runs.iter().filter_map(|run| self.catalog.get(run.id()));
        let rows = Vec::from_iter(rows.map(|row| RunRow { is_spread: true, ..row }));
        if rows.is_empty() {
            return true;
        }
        rows.iter().for_each(|row| self.catalog.add(row, false));
        self.peers.ask_others(&SpreadRuns(rows), ANSWER_WITHIN);
        runs.iter().for_each(|run| self.runs.let_go(run));
        false
    }

    fn send_piece(&self, to: Slot, row: &PieceRow) -> Result<(), Failure> {
        let Some(mut log) = self.logs.open_piece(row.piece).map_err(broken)? else {
            return Ok(());
        };
        if self.runs.by_nonce(row.piece.nonce).is_some() {
            return Ok(());
        }
        // The last output may still be queued.
        log.wait_for_end(ANSWER_WITHIN);
        if let Some(mut times) = self.logs.open_times(row.piece) {
            self.send_file(to, row, &mut times, true)?;
        }
        self.send_file(to, row, &mut log, false)?;
        self.logs.remove_piece(row.piece).map_err(broken)
    }

    fn send_file(&self, to: Slot, row: &PieceRow, file: &mut Reader, is_of_times: bool) -> Result<(), Failure> {
        loop {
            let (at, bytes) = file.read_kept().map_err(broken)?;
            let is_last = bytes.is_empty();
            let put = PutPiece {
                row: *row,
                is_of_times,
                at,
                bytes,
            };
            let sent = self.peers.ask_within(to, &put, STORE_WITHIN);
            sent.map_err(|error| unreachable(&error))?;
            if is_last {
                return Ok(());
            }
        }
    }
}
