//! What waits in a pseudo-terminal. The kernel has no way to peek, so it is read and put back.

use dunlin_sys::poll;
use dunlin_sys::tty::{self, Query};
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::{Errno, read, write};
use rustix::termios::{
    InputModes, LocalModes, OptionalActions, OutputModes, SpecialCodeIndex as Code, Termios, tcgetattr, tcsetattr,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

/// What the line discipline holds of each direction: N_TTY_BUF_SIZE.
pub const BUFFER_BYTES: usize = 4096;
/// How long bytes may wait for room while they are put back.
const PUT_WITHIN: Duration = Duration::from_secs(1);
/// The special characters while input is put back.
const END: u8 = 4;
const LITERAL: u8 = 22;

/// The unread bytes of both directions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalQueues {
    /// What each read of the slave gives in canonical mode. An empty line is an end of file.
    pub lines: Vec<Vec<u8>>,
    /// The line that is being edited, or all input in another mode.
    pub keys: Vec<u8>,
    /// What the master has not read.
    pub output: Vec<u8>,
}

/// A terminal whose programs are stopped. The slave is a description of the daemon's own.
#[derive(Clone, Copy)]
pub(crate) struct Ends<'a> {
    pub master: BorrowedFd<'a>,
    pub slave: BorrowedFd<'a>,
}

impl Ends<'_> {
    /// Returns the content of the queues, and leaves it there.
    pub fn peek(self) -> io::Result<TerminalQueues> {
        self.quietly(|settings| {
            let mut queues = TerminalQueues::default();
            if is_canonical(settings) {
                queues.lines = reads(self.slave, true)?;
                let mut raw = settings.clone();
                raw.local_modes.remove(LocalModes::ICANON);
                tcsetattr(self.slave, OptionalActions::Now, &raw)?;
            }
            queues.keys = reads(self.slave, false)?.concat();
            // The output comes second, because it has the echo of the input.
            queues.output = reads(self.master, false)?.concat();
            self.put(&queues, settings).map(|()| queues)
        })
    }

    /// Fills empty queues.
    pub fn fill(self, queues: &TerminalQueues) -> io::Result<()> {
        self.quietly(|settings| self.put(queues, settings))
    }

    /// Runs `work` without packet mode and without blocking, and restores the settings that it gets.
    fn quietly<T>(self, work: impl FnOnce(&Termios) -> io::Result<T>) -> io::Result<T> {
        let (settings, flags) = (tcgetattr(self.slave)?, fcntl_getfl(self.master)?);
        let has_packets = tty::ask(self.master, Query::Packets)? != 0;
        fcntl_setfl(self.slave, OFlags::NONBLOCK)?;
        fcntl_setfl(self.master, flags | OFlags::NONBLOCK)?;
        tty::set_packets(self.master, false)?;
        let result = work(&settings);
        tcsetattr(self.slave, OptionalActions::Now, &settings)?;
        tty::set_packets(self.master, has_packets)?;
        fcntl_setfl(self.master, flags)?;
        result
    }

    /// The bytes have been processed and echoed before, so neither happens again.
    fn put(self, queues: &TerminalQueues, settings: &Termios) -> io::Result<()> {
        let mut plain = settings.clone();
        plain.input_modes &= InputModes::IUTF8;
        plain.output_modes.remove(OutputModes::OPOST);
        plain.local_modes = settings.local_modes & (LocalModes::ICANON | LocalModes::EXTPROC) | LocalModes::IEXTEN;
        for code in [Code::VERASE, Code::VKILL, Code::VWERASE] {
            plain.special_codes[code] = 0;
        }
        (plain.special_codes[Code::VEOF], plain.special_codes[Code::VLNEXT]) = (END, LITERAL);
        tcsetattr(self.slave, OptionalActions::Now, &plain)?;
        write_all(self.slave, &queues.output)?;

        // Each byte, and whether it ends a line.
        let mut input = Vec::new();
        for line in &queues.lines {
            let (text, end) = line.strip_suffix(b"\n").map_or((&line[..], END), |text| (text, b'\n'));
            input.extend(text.iter().map(|byte| (*byte, false)).chain([(end, true)]));
        }
        input.extend(queues.keys.iter().map(|byte| (*byte, false)));
        let (held, beyond) = input.split_at(input.len().min(BUFFER_BYTES - 1));
        for (byte, is_end) in held {
            if is_canonical(settings) && !is_end {
                tty::type_in(self.slave, LITERAL)?;
            }
            tty::type_in(self.slave, *byte)?;
        }
        write_all(self.master, &Vec::from_iter(beyond.iter().map(|(byte, _)| *byte)))
    }
}

fn is_canonical(settings: &Termios) -> bool {
    settings.local_modes & (LocalModes::ICANON | LocalModes::EXTPROC) == LocalModes::ICANON
}

/// The results of all reads that do not block.
fn reads(end: BorrowedFd<'_>, may_be_empty: bool) -> io::Result<Vec<Vec<u8>>> {
    let (mut all, mut buffer) = (Vec::new(), [0; BUFFER_BYTES]);
    while all.len() <= BUFFER_BYTES {
        match read(end, &mut buffer) {
            Ok(0) if !may_be_empty => return Ok(all),
            Err(Errno::AGAIN) => return Ok(all),
            length => all.push(buffer[..length?].to_vec()),
        }
    }
    Err(io::Error::other(
        "a process outside the move keeps writing to a terminal",
    ))
}

fn write_all(end: BorrowedFd<'_>, mut bytes: &[u8]) -> io::Result<()> {
    let deadline = Instant::now() + PUT_WITHIN;
    while !bytes.is_empty() {
        match write(end, bytes) {
            // The kernel passes bytes to the other end in the background, and does not announce the room.
            Err(Errno::AGAIN) if Instant::now() < deadline => {
                poll::until(end, PollFlags::OUT, Instant::now() + Duration::from_millis(1))?;
            }
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}
