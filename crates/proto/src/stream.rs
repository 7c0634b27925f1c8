//! The names of the standard streams of runs, and the settings of terminals.
//!
//! [`StreamOpen`] and [`StreamFrame`] are how a node of protocol 7 carries a stream. It opens a connection to the run's
//! origin, and after a break it opens another one and repeats what has not been acknowledged.

use crate::control::WindowSize;
use crate::ids::{Pid, RunId, Slot};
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

/// What the relay's node sends to open a connection for a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamOpen {
    /// The stream to connect.
    pub stream: StreamRef,
    /// The relay's random number. A new connection of the same relay has the same number.
    pub relay: u64,
    /// The number of input bytes that the relay has received.
    pub received: u64,
    /// The number of output bytes that the origin has passed on, as far as the relay knows. An origin whose daemon was
    /// restarted continues from here.
    pub acked: u64,
    /// Whether the relay's node understands [`StreamFrame::Recall`], [`StreamFrame::Continue`] and
    /// [`StreamFrame::Return`]. Nodes before version 5 do not.
    #[serde(default)]
    pub takes_recalls: bool,
}

/// One frame of a stream's connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamFrame {
    /// From the origin, first and once. The relay repeats the output after `received`.
    Resume {
        /// The number of output bytes that the origin has received from this relay.
        received: u64,
        /// The run's top process, if it has one. The run's input goes to the node where this process is.
        top: Option<Pid>,
    },
    /// Bytes of the stream, at most 64 KiB.
    Data(Vec<u8>),
    /// The number of bytes that the receiver has passed on, since the relay was made.
    Taken(u64),
    /// From the relay: all output written so far was sent. The origin answers when it has put that output in its place
    /// in the run.
    Flush(u64),
    /// From the origin: the answer to the flush with the same number.
    Flushed(u64),
    /// From the origin: the input has ended.
    End,
    /// From the relay: the process is moving away. The origin must stop sending input.
    Leave,
    /// From the origin: no more input follows. The answer to `Leave`.
    Left,
    /// From the relay, after `Left`: the input that the process has not read, and where to send it.
    Unread {
        /// The node that gets the input from now on.
        to: Slot,
        /// The unread input, which goes there first.
        bytes: Vec<u8>,
    },
    /// From the origin: the size of the terminal has changed.
    Resize(WindowSize),
    /// From the origin: the run's first process has ended. The stream stays open as long as a process uses it.
    Release,
    /// From the relay, as its last frame: no process on its node uses the stream, and all output has been passed on.
    Unused,
    /// From the origin: the run's streams are closed.
    Close,
    /// From the origin: processes on another node may be waiting for the input that nobody reads here. No more input
    /// follows until the relay has answered with `Unread`.
    Recall {
        /// The node that gets the input next.
        to: Slot,
    },
    /// The same as `Resume`, for a relay that understands this.
    Continue {
        /// The number of output bytes that the origin has received from this relay.
        received: u64,
        /// The run's top process, if it has one.
        top: Option<Pid>,
        /// The number of the last `Return` that has arrived.
        returned: u64,
    },
    /// The same as `Unread`, after `Continue`.
    Return {
        /// The node that gets the input from now on.
        to: Slot,
        /// The unread input, which goes there first.
        bytes: Vec<u8>,
        /// The number of the flush that follows. If the connection breaks, the frame is repeated with this number.
        number: u64,
    },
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
