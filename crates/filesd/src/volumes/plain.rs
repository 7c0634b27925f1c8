//! Lets the programs of the owner use the plain directory, and asks the daemon for the view when that is needed again.
//! See docs/design/volumes.md.

use super::Volume;
use super::tree::Inventory;
use crate::server::{Passage, Server};
use dunlin_files::control::Wish;
use dunlin_files::local::{Inode, stat_at};
use dunlin_proto::volumes::VolumeRole;
use dunlin_sys::mutex::lock;
use rustix::io::Errno;
use std::io;
use std::sync::{Arc, Weak};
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
    /// See [`VolumeOrder::Bypass`](dunlin_files::control::VolumeOrder::Bypass).
    ///
    /// Programs will see the numbers of the disk, and must keep them when they move. So a server with other ones is replaced.
    pub fn bypass(self: &Arc<Self>) -> io::Result<Arc<()>> {
        let server = self.server(Duration::ZERO)?;
        let (deadline, has_other_numbers) = (Instant::now() + CLOSED_WITHIN, server.table.has_inherited());
        let _visit = server.own_cache().map(|it| it.visit());
        let is_in_use = || server.table.has_openings() && (has_other_numbers || !self.disk.is_layer);
        while is_in_use() && Instant::now() < deadline {
            std::thread::sleep(CLOSED_WITHIN / 500);
        }
        let mut state = lock(&self.state);
        let is_present = state.server.as_ref().is_some_and(|it| Arc::ptr_eq(it, &server));
        if !is_present || !state.can_send() || is_in_use() {
            return Err(Errno::BUSY.into());
        }
        self.disk.keep_room()?;
        if !self.disk.is_layer {
            self.disk.fold(state.standing.epoch)?;
            server.own_cache().inspect(|it| it.allow(false));
        }
        if has_other_numbers {
            let next = self.new_server()?;
            state.end_server();
            next.set_passage(Passage::Open);
            (state.server, state.standing.role) = (Some(next), VolumeRole::Serving);
        }
        let bypass = Arc::new(());
        (state.bypass, state.wish) = (Arc::downgrade(&bypass), ViewWish::default());
        Ok(bypass)
    }

    /// See [`VolumeOrder::Covered`](dunlin_files::control::VolumeOrder::Covered).
    pub fn covered(self: &Arc<Self>, obstacle: Option<String>) -> io::Result<()> {
        let mut state = lock(&self.state);
        let unfolds = obstacle.is_none() && self.disk.is_plain();
        let failure = unfolds
            .then(|| self.unfold(state.server.as_deref(), state.standing.epoch).err())
            .flatten();
        let refusal = obstacle.or(failure.map(|it| format!("its .dunlin-volume cannot be made: {it}")));
        if let Some(server) = state.server.as_ref().filter(|_| unfolds && refusal.is_none()) {
            self.allow_caches_later(Arc::downgrade(server), Duration::ZERO);
        }
        (state.wish.is_open, state.wish.refusal) = (false, refusal.map(|why| (Instant::now(), why)));
        Ok(())
    }

    /// The view goes on showing the ctime that the directory had.
    fn unfold(&self, server: Option<&Server>, epoch: u64) -> io::Result<()> {
        let look = || {
            let stat = stat_at(&self.directory()?, b"")?;
            io::Result::Ok((Inode::of(&stat), (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec)))
        };
        let ((top, before), table) = (look()?, server.map(|it| &it.table));
        let shown = table.map_or(before, |it| it.change_time(top, before));
        self.disk.cover(epoch)?;
        if let Some(table) = table {
            table.inherit_change_time(top, look()?.1, shown);
            table.settle_change_times(|| self.disk.stamp(), || ());
        }
        Ok(())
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
        let server = self.server_with(self.was_plain || self.disk.is_plain())?;
        if self.was_plain {
            self.allow_caches_later(Arc::downgrade(&server), Duration::ZERO);
        }
        Ok(server)
    }

    /// Programs may write past it if the directory `was_plain` while they ran.
    pub(super) fn server_with(self: &Arc<Self>, was_plain: bool) -> io::Result<Arc<Server>> {
        let (server, this) = (
            self.root.for_volume(self.directory()?, was_plain)?,
            Arc::downgrade(self),
        );
        let on_conflict = move || {
            let Some(this) = this.upgrade().filter(|it| it.disk.is_plain()) else {
                return false;
            };
            let refused_at = lock(&this.state).wish.refusal.as_ref().map(|it| it.0);
            if refused_at.is_none_or(|it| it.elapsed() > ASK_AGAIN_AFTER) {
                this.want_view();
            }
            true
        };
        server
            .movable
            .as_ref()
            .inspect(|it| drop(it.on_conflict.set(Box::new(on_conflict))));
        Ok(server)
    }

    /// Lets the owner cache once no program uses the files past this server. Each look lists all files, so the pauses grow.
    fn allow_caches_later(self: &Arc<Self>, server: Weak<Server>, pause: Duration) {
        let this = Arc::downgrade(self);
        crate::reactor::after(pause, "outsiders", move || {
            let Some(this) = this.upgrade().filter(|it| !it.disk.is_plain()) else {
                return;
            };
            let present = lock(&this.state).server.clone();
            let Some(present) = present.filter(|it| Arc::as_ptr(it) == server.as_ptr()) else {
                return;
            };
            let files = this.disk.tree().scan(|_| Ok(true));
            match files.and_then(|it| this.outsiders().check(&it)) {
                Ok(()) => present
                    .own_cache()
                    .into_iter()
                    .for_each(|it| it.allow(!this.disk.is_plain())),
                Err(_) => this.allow_caches_later(server, (pause * 2).max(Duration::from_secs(1))),
            }
        });
    }
}
