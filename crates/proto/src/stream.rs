//! The names of the standard streams of runs, and the settings of terminals.

use crate::control::WindowSize;
use crate::ids::RunId;
use serde::{Deserialize, Serialize};

/// A standard stream of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StreamKind {
    /// Standard input, a pipe.
    Stdin,
    /// Standard output, a pipe. A detached run has only this one for both outputs.
    Stdout,
    /// Standard error, a pipe.
    Stderr,
    /// All three standard streams, if they are a pseudo-terminal.
    Tty,
}

impl StreamKind {
    /// 0, 1 or 2, as the descriptor has it; 3 for the terminal.
    pub fn number(self) -> u8 {
        match self {
            StreamKind::Stdin => 0,
            StreamKind::Stdout => 1,
            StreamKind::Stderr => 2,
            StreamKind::Tty => 3,
        }
    }

    /// The stream with this [`StreamKind::number`].
    pub fn from_number(number: u8) -> Option<StreamKind> {
        let all = [
            StreamKind::Stdin,
            StreamKind::Stdout,
            StreamKind::Stderr,
            StreamKind::Tty,
        ];
        all.into_iter().find(|stream| stream.number() == number)
    }
}

/// A stream of a run, by a name that is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StreamRef {
    /// The run that the stream belongs to.
    pub run: RunId,
    /// Which stream of the run.
    pub stream: StreamKind,
}

/// The settings of a terminal. They travel with the run's top process. See termios(3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtyState {
    /// The flags: `c_iflag`, `c_oflag`, `c_cflag` and `c_lflag`.
    pub modes: [u32; 4],
    /// The line discipline, `c_line`.
    pub discipline: u8,
    /// The control characters, `c_cc`.
    pub codes: [u8; 19],
    /// The input and the output speed in baud.
    pub speeds: [u32; 2],
    /// The window size.
    pub size: WindowSize,
    /// The foreground process group, if there is one.
    pub foreground: Option<i32>,
}
