//! The settings on which both sides of a relayed terminal have agreed.

use dunlin_process::terminal::state;
use dunlin_proto::stream::TtyState;
use rustix::termios::LocalModes;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;

pub(super) const EXTPROC: u32 = LocalModes::EXTPROC.bits();
/// The place of `c_lflag` in [`TtyState::modes`].
pub(super) const LOCAL: usize = 3;
/// Where the notes of a proxy have the settings on which both sides have agreed last.
const AGREED_AT: u64 = 8;

/// Records the settings of a new proxy, before a program can change them.
pub(super) fn prepare(master: BorrowedFd<'_>, notes: &File) -> io::Result<()> {
    agree(notes, &state(master)?)
}

pub(super) fn with_extproc(mut settings: TtyState, flags: u32) -> TtyState {
    settings.modes[LOCAL] = settings.modes[LOCAL] & !EXTPROC | flags & EXTPROC;
    settings
}

pub(super) fn essence(settings: &TtyState) -> Vec<u8> {
    [
        with_extproc(*settings, 0).modes.map(u32::to_le_bytes).as_flattened(),
        &settings.codes,
    ]
    .concat()
}

pub(super) fn agree(notes: &File, settings: &TtyState) -> io::Result<()> {
    notes.write_all_at(&essence(settings), AGREED_AT)
}

/// The settings of a proxy, if a program has changed them.
pub(super) fn changed(master: BorrowedFd<'_>, notes: &File) -> io::Result<Option<TtyState>> {
    let now = state(master)?;
    let mut agreed = essence(&now);
    notes.read_exact_at(&mut agreed, AGREED_AT)?;
    Ok((agreed != essence(&now)).then_some(now))
}
