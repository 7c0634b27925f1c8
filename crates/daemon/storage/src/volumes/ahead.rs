//! Copies volumes ahead of the programs that they will follow. Where that fails, they are copied after the move.

use super::Volumes;
use dunlin_files::control::{Fulfilled, Order, Traffic, VolumeOrder};
use dunlin_files::link::Link;
use dunlin_peers::failure::log;
use dunlin_proto::control::{MovePhase, MoveProgress};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::PAGE_BYTES;
use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

/// How long a move waits for its volumes. Its destination waits twice as long for the freeze.
const LONGEST_WAIT: Duration = Duration::from_secs(1800);
/// A smaller volume can be compared again after the move without a long wait.
const LARGE_BYTES: u64 = 64 << 20;

/// The copies of one move, over all its attempts. They are discarded if this is dropped before the handover.
#[derive(Default)]
pub struct CopiesAhead {
    /// Each copy lasts as long as its link.
    all: Vec<(VolumeId, Link)>,
    has_waited: bool,
}

impl Volumes {
    /// The volumes that follow this process.
    pub fn following(&self, pid: Pid) -> BTreeSet<VolumeId> {
        self.catalog.bound(pid).map(|row| row.volumes).unwrap_or_default()
    }

    /// At least so many bytes the files take in the volumes that would leave this node with these processes.
    pub fn bytes_leaving_with(&self, members: &[Pid]) -> u64 {
        self.leaving_with(members).map(|id| self.measure(id)).sum()
    }

    /// The volumes of this node that follow these processes, and have no other program here.
    pub(super) fn leaving_with(&self, members: &[Pid]) -> impl Iterator<Item = VolumeId> {
        let all = BTreeSet::from_iter(members.iter().flat_map(|pid| self.following(*pid)));
        all.into_iter().filter(move |id| self.leaves_with(*id, members))
    }

    fn measure(&self, id: VolumeId) -> u64 {
        match self.roots.tend(id, VolumeOrder::Measure) {
            Ok(Fulfilled::Number(taken)) => taken,
            _ => 0,
        }
    }

    /// The large plain directories that would leave with these processes. Their copy would be slow, because only the view tells
    /// which blocks are written.
    pub fn large_plain(&self, members: &[Pid]) -> Vec<VolumeId> {
        self.leaving_with(members)
            .filter(|id| self.roots.is_plain(*id))
            .filter(|id| self.measure(*id) > LARGE_BYTES)
            .collect()
    }

    /// The path of a volume of this node that these processes would leave behind, or would wait long for. `open` has the
    /// volumes of their files.
    pub fn lagging(&self, copies: &CopiesAhead, members: &[Pid], mut open: BTreeSet<VolumeId>) -> Option<String> {
        open.extend(members.iter().flat_map(|pid| self.following(*pid)));
        open.retain(|id| self.owner(*id) == Some(self.tasks.peers.own()));
        let is_close = |id: VolumeId| match copies.all.iter().any(|(led, _)| *led == id) {
            // A copy that has failed ends the wait for it, too.
            true => self.status(id).is_ok_and(|status| status.sending.is_some()),
            false => self.measure(id) <= LARGE_BYTES,
        };
        let lagging = open
            .into_iter()
            .find(|id| !self.leaves_with(*id, members) || !is_close(*id))?;
        self.find(lagging).ok().map(|(path, _)| path)
    }

    /// Begins to copy the volumes of this node that will follow these processes.
    pub fn copy_ahead(&self, copies: &mut CopiesAhead, members: &[Pid], to: Slot) {
        for id in self.leaving_with(members) {
            let is_new = copies.all.iter().all(|it| it.0 != id);
            if is_new {
                match self.lead(id, to) {
                    Ok(link) => copies.all.push((id, link)),
                    Err(error) => tracing::info!(%error, "a volume is copied after the move"),
                }
            }
        }
    }

    /// Waits until the copies are close to their originals. `tell` gets the progress, as that of the move of `pid`.
    pub fn await_copies(&self, copies: &mut CopiesAhead, pid: Pid, tell: impl Fn(MoveProgress)) {
        let deadline = Instant::now() + LONGEST_WAIT;
        for (id, link) in &copies.all {
            let (mut most, mut last) = (0, (Instant::now(), 0u64));
            while Instant::now() < deadline
                && !self.tasks.intake.ends_programs()
                && let Ok((Fulfilled::Number(left), _)) = link.ask(&Order::Volume(*id, VolumeOrder::AwaitLead), None)
            {
                let (then, before) = std::mem::replace(&mut last, (Instant::now(), left));
                (most, copies.has_waited) = (left.max(most), true);
                tell(MoveProgress {
                    pid,
                    phase: MovePhase::Prepare,
                    pages_left: left / PAGE_BYTES as u64,
                    pages_total: most / PAGE_BYTES as u64,
                    bytes_per_second: (before.saturating_sub(left) as f64 / then.elapsed().as_secs_f64()) as u64,
                });
            }
        }
    }

    /// These processes belong to the destination. Their volumes follow, unless another program has got one meanwhile.
    pub fn finish_copies(&self, copies: &mut CopiesAhead, members: &[Pid]) {
        copies.end(|id| self.leaves_with(id, members));
    }

    fn leaves_with(&self, id: VolumeId, members: &[Pid]) -> bool {
        self.owner(id) == Some(self.tasks.peers.own())
            && self.catalog.users_of(id).iter().all(|it| members.contains(it))
    }

    fn lead(&self, id: VolumeId, to: Slot) -> io::Result<Link> {
        let (_turn, link) = (lock(&self.attempts), self.roots.link()?);
        link.tell(&Order::Volume(id, VolumeOrder::Lead(to)), None)?;
        self.roots.connect(to, Traffic::Copy(id)).map(|()| link)
    }
}

impl CopiesAhead {
    /// Whether a move has waited for them since the last call.
    pub fn take_waited(&mut self) -> bool {
        std::mem::take(&mut self.has_waited)
    }

    fn end(&mut self, hands_over: impl Fn(VolumeId) -> bool) {
        for (id, link) in self.all.drain(..) {
            let order = Order::Volume(id, VolumeOrder::EndLead(hands_over(id)));
            log("ending the copy of a volume", link.tell(&order, None));
        }
    }
}

impl Drop for CopiesAhead {
    fn drop(&mut self) {
        self.end(|_| false);
    }
}
