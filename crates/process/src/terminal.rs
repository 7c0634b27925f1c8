//! Makes pseudo-terminals in the nest (pty(7)), and reads and sets their settings, which travel as a [`TtyState`].

pub mod numbers;
pub mod proxy;
pub mod queues;

use dunlin_proto::control::WindowSize;
use dunlin_proto::stream::TtyState;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags};
use rustix::pty::OpenptFlags;
use rustix::termios::{
    ControlModes, InputModes, LocalModes, OptionalActions, OutputModes, SpecialCodeIndex, Termios, Winsize,
};
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The special characters in the order of the kernel's `c_cc`. See termios(3).
const CODES: [SpecialCodeIndex; 17] = [
    SpecialCodeIndex::VINTR,
    SpecialCodeIndex::VQUIT,
    SpecialCodeIndex::VERASE,
    SpecialCodeIndex::VKILL,
    SpecialCodeIndex::VEOF,
    SpecialCodeIndex::VTIME,
    SpecialCodeIndex::VMIN,
    SpecialCodeIndex::VSWTC,
    SpecialCodeIndex::VSTART,
    SpecialCodeIndex::VSTOP,
    SpecialCodeIndex::VSUSP,
    SpecialCodeIndex::VEOL,
    SpecialCodeIndex::VREPRINT,
    SpecialCodeIndex::VDISCARD,
    SpecialCodeIndex::VWERASE,
    SpecialCodeIndex::VLNEXT,
    SpecialCodeIndex::VEOL2,
];

/// Makes a terminal in the devpts below `root`, and returns its master. `/dev/ptmx` is not used, because it may be a
/// link that leads out of `root`.
pub fn open_master(root: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let master = rustix::fs::openat(root, "dev/pts/ptmx", flags, Mode::empty())?;
    rustix::pty::unlockpt(&master)?;
    Ok(master)
}

/// Opens the slave of a master. It does not become a controlling terminal.
pub fn slave(master: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    slave_for(master, OFlags::RDWR)
}

/// The same, with this access mode.
pub(crate) fn slave_for(master: BorrowedFd<'_>, access: OFlags) -> io::Result<OwnedFd> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let peer = rustix::pty::ioctl_tiocgptpeer(master, flags)?;
    // TIOCGPTPEER stores O_CLOEXEC in the open file description. So /proc shows it for every descriptor that shares the
    // description, and after a move an exec would close them all. A slave that is opened by name does not have this
    // fault.
    let name = format!("/proc/self/fd/{}", peer.as_raw_fd());
    let flags = access | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(name, flags, Mode::empty())?)
}

/// Sets the size of the terminal. If it changes, the kernel sends SIGWINCH to the foreground process group.
pub fn resize(master: impl AsFd, size: WindowSize) -> io::Result<()> {
    PixelSize([size.rows, size.cols, 0, 0]).set(master)
}

/// The rows, the columns, and the width and height in pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PixelSize([u16; 4]);

impl PixelSize {
    pub(crate) fn of(master: impl AsFd) -> io::Result<PixelSize> {
        let size = rustix::termios::tcgetwinsize(master)?;
        Ok(PixelSize([size.ws_row, size.ws_col, size.ws_xpixel, size.ws_ypixel]))
    }

    /// See [`resize`].
    pub fn set(self, master: impl AsFd) -> io::Result<()> {
        let [ws_row, ws_col, ws_xpixel, ws_ypixel] = self.0;
        Ok(rustix::termios::tcsetwinsize(
            master,
            Winsize {
                ws_row,
                ws_col,
                ws_xpixel,
                ws_ypixel,
            },
        )?)
    }
}

/// A controlling terminal whose master moves along.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnTerminal {
    /// Its name in /dev/pts.
    pub number: u32,
    /// Its size at the time of the plan.
    pub size: PixelSize,
    /// Its foreground process group. Only the freeze tells it.
    pub foreground: Option<i32>,
}

/// Reads the settings of the terminal behind a master. The foreground process group is left out, because the master
/// would tell it in the caller's PID namespace.
pub fn state(master: impl AsFd) -> io::Result<TtyState> {
    let t = rustix::termios::tcgetattr(&master)?;
    let size = rustix::termios::tcgetwinsize(&master)?;
    let mut codes = [0u8; 19];
    for (code, index) in codes.iter_mut().zip(CODES) {
        *code = t.special_codes[index];
    }
    Ok(TtyState {
        modes: [
            t.input_modes.bits(),
            t.output_modes.bits(),
            t.control_modes.bits(),
            t.local_modes.bits(),
        ],
        discipline: t.line_discipline,
        codes,
        speeds: [t.input_speed(), t.output_speed()],
        size: WindowSize {
            rows: size.ws_row,
            cols: size.ws_col,
        },
        foreground: None,
    })
}

/// Sets the settings of the terminal behind a master. The foreground process group must be set by a process of its
/// session.
pub fn set_state(master: impl AsFd, state: &TtyState) -> io::Result<()> {
    set_settings(&master, state)?;
    resize(master, state.size)
}

/// The same without the size.
pub fn set_settings(master: impl AsFd, state: &TtyState) -> io::Result<()> {
    let mut t = rustix::termios::tcgetattr(&master)?;
    let [input, output, control, local] = state.modes;
    t.input_modes = InputModes::from_bits_retain(input);
    t.output_modes = OutputModes::from_bits_retain(output);
    t.control_modes = ControlModes::from_bits_retain(control);
    t.local_modes = LocalModes::from_bits_retain(local);
    t.line_discipline = state.discipline;
    for (code, index) in state.codes.iter().zip(CODES) {
        t.special_codes[index] = *code;
    }
    // Standard speeds are part of c_cflag. Setting one here again would change c_cflag.
    if speeds_are_apart(control) {
        t.set_input_speed(state.speeds[0])?;
        t.set_output_speed(state.speeds[1])?;
    }
    Ok(rustix::termios::tcsetattr(&master, OptionalActions::Now, &t)?)
}

/// Whether the speeds are not standard ones, and so are stored outside of c_cflag (BOTHER).
fn speeds_are_apart(control: u32) -> bool {
    const CBAUD: u32 = 0o010017;
    const BOTHER: u32 = 0o010000;
    control & CBAUD == BOTHER
}

/// Waits until the line discipline has processed everything that was written to the master, which the kernel does in
/// the background. Polling the slave waits for that, but only if there is no input to be read yet.
pub fn settle_keys(master: BorrowedFd<'_>) -> io::Result<()> {
    let slave = slave(master)?;
    let now = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
    rustix::event::poll(&mut [PollFd::new(&slave, PollFlags::IN)], Some(&now))?;
    Ok(())
}

/// Takes out the input that no program has read, including the line that is being edited.
pub fn take_unread(master: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let (slave, mut unread) = (std::fs::File::from(slave(master)?), Vec::new());
    rustix::fs::fcntl_setfl(&slave, OFlags::RDWR | OFlags::NONBLOCK)?;
    let settings = rustix::termios::tcgetattr(&slave)?;
    let mut raw: Termios = settings.clone();
    raw.local_modes.remove(LocalModes::ICANON);
    raw.special_codes[SpecialCodeIndex::VMIN] = 1;
    raw.special_codes[SpecialCodeIndex::VTIME] = 0;
    rustix::termios::tcsetattr(&slave, OptionalActions::Now, &raw)?;
    let read = (&slave).read_to_end(&mut unread);
    rustix::termios::tcsetattr(&slave, OptionalActions::Now, &settings)?;
    match read {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(unread),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_carried_to_another_terminal() {
        let root = std::fs::File::open("/").unwrap();
        let (a, b) = (open_master(&root).unwrap(), open_master(&root).unwrap());
        let mut state_a = state(&a).unwrap();
        assert_eq!(
            state_a,
            TtyState {
                size: WindowSize { rows: 0, cols: 0 },
                ..state_a
            }
        );
        state_a.modes[3] &= !LocalModes::ECHO.bits();
        state_a.codes[0] = 7;
        state_a.size = WindowSize { rows: 30, cols: 90 };
        set_state(&a, &state_a).unwrap();
        assert_eq!(state(&a).unwrap(), state_a);
        assert_ne!(state(&b).unwrap(), state_a);
        set_state(&b, &state_a).unwrap();
        assert_eq!(state(&b).unwrap(), state_a);
    }

    #[test]
    fn what_was_typed_ahead_is_taken_out_whole() {
        let master = open_master(std::fs::File::open("/").unwrap()).unwrap();
        let _user = slave(master.as_fd()).unwrap();
        rustix::io::write(&master, b"one\ntwo").unwrap();
        let before = state(&master).unwrap();
        assert_eq!(take_unread(master.as_fd()).unwrap(), b"one\ntwo");
        assert_eq!(state(&master).unwrap(), before);
    }
}
