//! Holds the packets of sockets that move, and ends holds.
//!
//! Init keeps a record of each hold. So a later daemon can end the holds of one that was killed.
//!
//! A hold ends in three steps. First the table names the node that has the endpoint now, and still holds it. Then the
//! waiting packets are let go; the program on the park's device looks at the node in the table, not at the hold. At
//! last the table stops holding, and the packets that came in between are let go. So packets stay in order, except
//! those that arrive at the moment of the last step.

use crate::datapath::{Datapath, EdgeError, Inner, entry, epoch_now, kernel, name};
use dunlin_nest::{Record, Shelf};
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::steer::{self, Name};
use rustix::event::PollFlags;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long after the end of a hold a packet may still be on its way into the park.
const STRAYS_FOR: Duration = Duration::from_millis(50);
/// How often the park is emptied while a hold lasts.
const EMPTY_EVERY: Duration = Duration::from_millis(500);

/// The record of a hold.
#[derive(Debug, Serialize, Deserialize)]
struct Held {
    /// The number of the hold, which is also the epoch of its beginning. A move can have several holds.
    id: u64,
    by: MoveId,
    /// The endpoints, and the epoch of each one's entry before the hold.
    endpoints: Vec<(Endpoint, u64)>,
}

impl Record for Held {
    const KIND: &'static str = "hold";
    const VERSION: u16 = 1;
}

/// Endpoints whose packets wait. Dropping this does not end the hold: call [`Datapath::release`] or [`Datapath::hand_over`].
#[derive(Debug)]
#[must_use = "what is held stays held until it is released or handed over"]
pub struct Hold(Held);

impl Hold {
    /// The move that this hold is for.
    pub fn by(&self) -> MoveId {
        self.0.by
    }

    /// The endpoints whose packets wait.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.0.endpoints.iter().map(|(endpoint, _)| *endpoint).collect()
    }
}

impl Datapath {
    /// Called at the source of a move before its sockets are read: from now on their packets wait, also those from
    /// peers in the same nest.
    ///
    /// A packet that was already on its way into the nest may still be delivered a moment later. So the sockets have to
    /// be read until nothing changes. Holding a *port* does not hold connections that have entries of their own.
    pub fn hold(&self, by: MoveId, endpoints: &[Endpoint]) -> Result<Hold, EdgeError> {
        let inner = self.inner()?;
        let mut park = inner.turn();
        let names: Vec<Name> = endpoints.iter().map(name).collect();
        let old = names
            .iter()
            .map(|name| inner.entry_of(name))
            .collect::<Result<Vec<_>, _>>()?;
        let id = park.next_hold(epoch_now());
        let epoch = |old: &Option<steer::Entry>| old.map_or(0, |entry| entry.epoch);
        let endpoints = endpoints.iter().copied().zip(old.iter().map(epoch)).collect();
        let held = Held { id, by, endpoints };
        let kept = inner.holds().keep_soon(key(&held), &held, &[]);
        kept.map_err(kernel("recording what is held for move", &by))?;
        park.hold(id, names.iter().copied());
        for (name, old) in names.iter().zip(old) {
            inner.set(name, old, inner.own, true, epoch(&old))?;
        }
        Ok(Hold(held))
    }

    /// Has the nest drop or pass what held connections send that have an SO_MARK. The end of their hold lets it pass, too.
    pub fn mute(&self, endpoints: &[Endpoint], is_muted: bool) -> Result<(), EdgeError> {
        // No container may set a mark.
        let (Some(inner), None) = (&self.0, &self.1) else {
            return Ok(());
        };
        let seen = if is_muted { steer::Entry::IS_MUTED } else { 0 };
        for endpoint in endpoints {
            let (_turn, name) = (inner.turn(), name(endpoint));
            if let Some(held) = inner.entry_of(&name)?.filter(|entry| entry.hold) {
                let changed = inner.tables.change(&name, &steer::Entry { seen, ..held });
                changed.map_err(kernel("muting", endpoint))?;
            }
        }
        Ok(())
    }

    /// Called at the source after a move was aborted and the sockets work again: delivers the waiting packets here, in
    /// order. It can be repeated after an error.
    pub fn release(&self, hold: &Hold) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        inner.end(&hold.0, inner.own, &hold.0.endpoints)
    }

    /// Called at the source when the sockets work on the node `to`: sends the waiting packets there, in order, and all
    /// that come later. The entry stays as a tombstone for peers that do not know the new node yet, until the
    /// connection is closed or forgotten.
    ///
    /// The peers are told only after that, because otherwise new packets could overtake the waiting ones. It can be
    /// repeated after an error.
    pub fn hand_over(&self, hold: &Hold, to: Slot) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        // The news is dated by the hold. A hand-over can be late, and must not undo a later move of the socket.
        let date = |(endpoint, before): &(Endpoint, u64)| (*endpoint, hold.0.id.max(before.saturating_add(1)));
        let dated: Vec<_> = hold.0.endpoints.iter().map(date).collect();
        inner.end(&hold.0, to, &dated)?;
        inner.news.moved(to, dated.into_iter());
        Ok(())
    }

    /// The endpoints that a move holds.
    pub fn held_by(&self, by: MoveId) -> Result<Vec<Endpoint>, EdgeError> {
        Ok(self.holds_of(by)?.iter().flat_map(Hold::endpoints).collect())
    }

    /// Has the packets of a sleeping program's endpoints wait for any time, so that no client is reset. It can be repeated, and
    /// holds them anew after a reboot.
    pub fn hold_lastingly(&self, by: MoveId, endpoints: &[Endpoint]) -> Result<(), EdgeError> {
        let Some(inner) = self.0.as_ref().filter(|_| !endpoints.is_empty()) else {
            return Ok(());
        };
        let mut holds = self.holds_of(by)?;
        if holds.is_empty() {
            holds.push(self.hold(by, endpoints)?);
        }
        holds.iter().for_each(|hold| inner.turn().make_lasting(hold.0.id));
        *lock(&inner.strays) = Some(Instant::now());
        inner.hold_ended.fire();
        Ok(())
    }

    /// Ends those holds.
    pub fn release_all(&self, by: MoveId) -> Result<(), EdgeError> {
        self.holds_of(by)?.iter().try_for_each(|hold| self.release(hold))
    }

    fn holds_of(&self, by: MoveId) -> Result<Vec<Hold>, EdgeError> {
        let mut holds = self.held()?;
        holds.retain(|hold| hold.by() == by);
        Ok(holds)
    }

    /// The holds of an earlier daemon of this node that were not ended.
    pub fn held(&self) -> Result<Vec<Hold>, EdgeError> {
        let Some(inner) = &self.0 else { return Ok(Vec::new()) };
        let failed = kernel("asking init for", &"what is held");
        let kept = inner.holds().all().map_err(failed)?;
        let holds: Vec<Hold> = kept.into_iter().map(|entry| Hold(entry.record)).collect();
        for hold in &holds {
            inner.turn().hold(hold.0.id, hold.endpoints().iter().map(name));
        }
        Ok(holds)
    }
}

impl Inner {
    fn holds(&self) -> Shelf<Held> {
        Shelf::of(self.store.clone())
    }

    /// Steers the endpoints of a hold to the node `at`, each with its new epoch.
    fn end(&self, hold: &Held, at: Slot, endpoints: &[(Endpoint, u64)]) -> Result<(), EdgeError> {
        let mut park = self.turn();
        let failed = || kernel("letting go what was held for move", &hold.by);
        let mut entries = Vec::with_capacity(endpoints.len());
        for ((endpoint, epoch), (_, before)) in endpoints.iter().zip(&hold.endpoints) {
            let name = name(endpoint);
            let old = self.entry_of(&name)?;
            // A held entry keeps its epoch, unless its socket has come back, or an earlier call has got this far.
            if old.is_some_and(|old| old.epoch > *before && (old.hop, old.hold, old.epoch) != (at.0, true, *epoch)) {
                continue;
            }
            self.set(&name, old, at, true, *epoch)?;
            entries.push((name, entry(old, at, false, *epoch)));
        }
        park.flush(hold.id).map_err(failed())?;
        for (name, entry) in &entries {
            self.tables.change(name, entry).map_err(failed())?;
        }
        park.flush(hold.id).map_err(failed())?;
        park.end(hold.id);
        self.holds().forget_soon(key(hold)).map_err(failed())?;
        *lock(&self.strays) = Some(Instant::now() + STRAYS_FOR);
        self.hold_ended.fire();
        Ok(())
    }
}

fn key(hold: &Held) -> String {
    format!("{}/{}", hold.by, hold.id)
}

/// Lets packets go that were still on their way into the park when a hold ended. It looks for them for a while after
/// each end. It also empties the park while a hold lasts, so that moves find room there.
pub(super) fn watch_strays(inner: &Arc<Inner>) -> std::io::Result<()> {
    Timer::new("strays").woken_by(&inner.hold_ended).start(inner, |inner| {
        for e in std::iter::from_fn(|| wanted(inner)).filter_map(|until| let_go(inner, until).err()) {
            tracing::warn!("packets may wait in vain: reading the park: {e}");
        }
        if !inner.turn().has_lasting() {
            return Next::Idle;
        }
        lock(&inner.strays).get_or_insert_with(Instant::now);
        Next::Within(EMPTY_EVERY)
    })
}

/// Until when to look. A time that has passed is returned once, for a last look.
fn wanted(inner: &Arc<Inner>) -> Option<Instant> {
    let mut strays = lock(&inner.strays);
    let until = (*strays)?;
    if until <= Instant::now() {
        *strays = None;
    }
    Some(until)
}

fn let_go(inner: &Arc<Inner>, until: Instant) -> std::io::Result<()> {
    inner.turn().flush_strays()?;
    let tap = rustix::io::dup(inner.turn().tap())?;
    dunlin_sys::poll::until(tap, PollFlags::IN, until).map(drop)
}
