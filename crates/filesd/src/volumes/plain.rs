//! Lets the programs of the owner use the plain directory, and asks the daemon for the view when that is needed again.
//! See docs/design/volumes.md.

use super::Volume;
use super::tree::Inventory;
use crate::server::{Movable, Passage, Server};
use dunlin_files::control::{Echo, Wish};
use dunlin_files::local::{Inode, stat_at};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeRole;
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::renumbering;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long files may stay open after the end of their program. FUSE reports a close(2) late.
const CLOSED_WITHIN: Duration = Duration::from_secs(1);
/// How long calls ask for no view after the daemon could give none.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(300);
/// How long a copy waits until all programs use the view or have left, and its first and its longest pause.
const LEFT_WITHIN: Duration = Duration::from_secs(4);
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));

/// What the daemon was asked, and has answered.
#[derive(Default)]
pub(super) struct ViewWish {
    pub is_open: bool,
    refusal: Option<(Instant, String)>,
}

impl Volume {
    /// Whether the programs of this node may use it without the view.
    pub fn is_plain(&self) -> bool {
        self.disk.is_plain()
    }

    /// Whether a client has files open that programs without the view would not share with it.
    fn is_in_use(&self, server: &Server, is_at_start: bool) -> bool {
        match is_at_start {
            true => server.table.has_inherited() && server.table.has_openings(),
            false => server.table.has_openings_beside(server.holder_of(self.own)),
        }
    }

    /// See [`VolumeOrder::CheckBypass`](dunlin_files::control::VolumeOrder::CheckBypass).
    pub fn check_bypass(&self) -> io::Result<u64> {
        let server = self.server(Duration::ZERO)?;
        if !lock(&self.state).can_send() || self.is_in_use(&server, false) {
            return Err(io::Error::other("another node uses it"));
        } else if !self.disk.is_layer {
            self.disk.check_fold()?;
        }
        // The new descriptions get their offsets from this node's copies.
        server.offsets.settle(&server.table, None);
        server.table.prepare_renumbering();
        Ok((server.table.count_renumbered() * renumbering::ROW_BYTES) as u64)
    }

    /// See [`VolumeOrder::Bypass`](dunlin_files::control::VolumeOrder::Bypass).
    ///
    /// A container that `is_at_start` will see the numbers of the disk, and must keep them when it moves. So a server with other ones is replaced,
    /// which also renews the pinned names.
    pub fn bypass(self: &Arc<Self>, is_at_start: bool) -> io::Result<Arc<()>> {
        let (server, deadline) = (self.server(Duration::ZERO)?, Instant::now() + CLOSED_WITHIN);
        while self.is_in_use(&server, is_at_start) && Instant::now() < deadline {
            std::thread::sleep(CLOSED_WITHIN / 500);
        }
        let mut state = lock(&self.state);
        let is_present = state.server.as_ref().is_some_and(|it| Arc::ptr_eq(it, &server));
        if !is_present || !state.can_send() || self.is_in_use(&server, is_at_start) {
            return Err(Errno::BUSY.into());
        }
        self.disk.keep_room()?;
        if !self.disk.is_layer {
            self.keeping_time(Some(&server), || self.disk.fold(state.standing.epoch))?;
        } else if is_at_start && server.table.has_inherited() {
            let next = self.new_server()?;
            state.end_server();
            next.set_passage(Passage::Open);
            (state.server, state.standing.role) = (Some(next), VolumeRole::Serving);
        }
        let bypass = Arc::new(());
        (state.bypass, state.wish) = (Arc::downgrade(&bypass), ViewWish::default());
        Ok(bypass)
    }

    /// See [`VolumeOrder::Renumber`](dunlin_files::control::VolumeOrder::Renumber).
    pub fn renumber(&self) -> io::Result<OwnedFd> {
        let mut file = File::from(memfd_create("dunlin-numbers", MemfdFlags::CLOEXEC)?);
        file.write_all(self.server(Duration::ZERO)?.table.renumber().bytes())?;
        Ok(file.into())
    }

    /// See [`VolumeOrder::Covered`](dunlin_files::control::VolumeOrder::Covered).
    pub fn covered(&self, obstacle: Option<String>) -> io::Result<()> {
        let mut state = lock(&self.state);
        let unfolds = obstacle.is_none() && self.disk.is_plain();
        let unfold = || self.keeping_time(state.server.as_deref(), || self.disk.cover(state.standing.epoch));
        let failure = unfolds.then(unfold).and_then(Result::err);
        let refusal = obstacle.or(failure.map(|it| format!("its .dunlin-volume cannot be made: {it}")));
        (state.wish.is_open, state.wish.refusal) = (false, refusal.map(|why| (Instant::now(), why)));
        Ok(())
    }

    /// The view goes on showing the ctime that the directory had before a change of `.dunlin-volume`.
    fn keeping_time(&self, server: Option<&Server>, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let look = || {
            let stat = stat_at(&self.directory()?, b"")?;
            io::Result::Ok((Inode::of(&stat), (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec)))
        };
        let ((top, before), table) = (look()?, server.map(|it| &it.table));
        let shown = table.map_or(before, |it| it.change_time(top, before));
        change()?;
        if let Some(table) = table {
            table.hide_change(top, look()?.1, shown, || self.disk.stamp());
        }
        Ok(())
    }

    /// See [`VolumeOrder::TakeEchoes`](dunlin_files::control::VolumeOrder::TakeEchoes).
    pub fn take_echoes(&self) -> Vec<(Slot, Vec<Echo>)> {
        let server = lock(&self.state).server.clone();
        self.echoes
            .take(server.as_ref().map(|it| &it.table), self.disk.is_plain())
    }

    /// Asks for the view, unless the daemon has just refused it. Returns whether programs may use the plain directory.
    pub fn note_conflict(&self, is_local: bool) -> bool {
        if !self.disk.is_plain() {
            return false;
        }
        let state = lock(&self.state);
        // The daemon itself uses the view while it takes programs off it.
        let is_expected = is_local && state.bypass.strong_count() > 0;
        let is_due = state
            .wish
            .refusal
            .as_ref()
            .is_none_or(|it| it.0.elapsed() > ASK_AGAIN_AFTER);
        drop(state);
        if is_due && !is_expected {
            self.want_view();
        }
        true
    }

    pub(super) fn want_view(&self) {
        if !std::mem::replace(&mut lock(&self.state).wish.is_open, true) {
            self.daemon.wish(Wish::Volumes);
        }
    }

    /// Returns when no program uses these files without the view, and no new one can.
    pub(super) fn await_view(&self, files: &Inventory) -> io::Result<()> {
        let (deadline, mut pause) = (Instant::now() + LEFT_WITHIN, PAUSES.0);
        loop {
            let refusal = lock(&self.state).wish.refusal.clone().map(|it| it.1);
            let checked = match self.disk.is_plain() {
                true => Err(io::Error::other(
                    refusal.unwrap_or("its programs do not use its view yet".into()),
                )),
                false => self.outsiders().check(files),
            };
            if checked.is_ok() || Instant::now() > deadline {
                return checked;
            }
            self.want_view();
            std::thread::sleep(pause);
            pause = PAUSES.1.min(pause * 2);
        }
    }

    pub(super) fn new_server(self: &Arc<Self>) -> io::Result<Arc<Server>> {
        let movable = Movable::new(self.echoes.clone(), self.disk.is_plain.clone());
        let (server, this) = (self.root.for_volume(self.directory()?, movable)?, Arc::downgrade(self));
        let on_conflict = move |is_local| this.upgrade().is_some_and(|it| it.note_conflict(is_local));
        server
            .movable
            .as_ref()
            .inspect(|it| drop(it.on_conflict.set(Box::new(on_conflict))));
        Ok(server)
    }
}
