//! The settings on which both sides of a relayed terminal have agreed.

use dunlin_process::terminal::state;
use dunlin_proto::stream::TtyState;
use rustix::termios::LocalModes;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;

pub(super) const EXTPROC: u32 = LocalModes::EXTPROC.bits();
/// The places of `c_oflag`, `c_cflag` and `c_lflag` in [`TtyState::modes`].
pub(super) const OUTPUT: usize = 1;
const CONTROL: usize = 2;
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
    Ok((essence(&agreed(notes, now)?) != essence(&now)).then_some(now))
}

/// These settings, with the flags and the control characters of the last agreement.
pub(super) fn agreed(notes: &File, mut settings: TtyState) -> io::Result<TtyState> {
    let mut bytes = essence(&settings);
    notes.read_exact_at(&mut bytes, AGREED_AT)?;
    let (modes, codes) = bytes.split_at(size_of_val(&settings.modes));
    settings.modes = std::array::from_fn(|at| u32::from_le_bytes(modes.as_chunks::<4>().0[at]));
    settings.codes.copy_from_slice(codes);
    Ok(settings)
}

/// Takes from `own` each flag and control character that `theirs` has not changed since `before`.
pub(super) fn merge(mut theirs: TtyState, before: &TtyState, own: &TtyState) -> TtyState {
    for (at, mode) in theirs.modes.iter_mut().enumerate() {
        let changed = match *mode ^ before.modes[at] {
            // The speed and the character size are numbers.
            1.. if at == CONTROL => u32::MAX,
            bits => bits,
        };
        *mode = (*mode & changed) | (own.modes[at] & !changed);
    }
    for (at, code) in theirs.codes.iter_mut().enumerate() {
        if *code == before.codes[at] {
            *code = own.codes[at];
        }
    }
    theirs
}
