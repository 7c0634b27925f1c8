//! Passes standard input, signals and the terminal's size on to the program of `dunlin run`.
//!
//! Two threads do this until the process ends. Unread input is limited to what the daemon can buffer, so a signal never
//! waits behind input that the program does not read.

use crate::exit::{FAILED, Failed};
use crate::terminal::{self, Raw};
use dunlin_lab::control::Connection;
use dunlin_proto::control::{INPUT_WINDOW_BYTES, RunInput};
use dunlin_proto::frame;
use dunlin_sys::foreground::{self, Caught};
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Signal, getpid, kill_process};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};

/// The most standard input in one message. The protocol sets this limit.
const INPUT_BYTES: usize = 64 << 10;

/// Where the program's input comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// From our standard input, until it ends.
    Stream,
    /// From our terminal, which is in raw mode meanwhile.
    Terminal,
    /// We pass on no input.
    None,
}

/// Passes input and signals on while the program runs.
pub struct Relay {
    channel: Arc<Channel>,
}

/// The connection to the program, which the threads share.
struct Channel {
    input: Mutex<UnixStream>,
    window: Window,
    terminal: Mutex<Option<Raw>>,
}

impl Relay {
    /// Starts to pass on input and signals. From now on, the signals have no effect on this process.
    pub fn start(connection: &Connection, input: Input) -> Result<Relay, Failed> {
        let failed = |what: &str, e: &dyn std::fmt::Display| Failed::new(FAILED, format!("{what}: {e}"));
        let signals = [
            Signal::HUP,
            Signal::INT,
            Signal::QUIT,
            Signal::USR1,
            Signal::USR2,
            Signal::TERM,
            Signal::TSTP,
            Signal::CONT,
            Signal::WINCH,
        ];
        let caught = Caught::new(&signals.map(Signal::as_raw)).map_err(|e| failed("catching signals", &e))?;
        let raw = match input {
            Input::Terminal => Some(Raw::enter().map_err(|e| failed("the terminal", &e))?),
            Input::Stream | Input::None => None,
        };
        let channel = Arc::new(Channel {
            input: Mutex::new(connection.input().map_err(|e| failed("the connection", &e))?),
            window: Window::new(),
            terminal: Mutex::new(raw),
        });
        let relay = Relay { channel };
        let (signals, input_channel) = (Arc::clone(&relay.channel), Arc::clone(&relay.channel));
        std::thread::spawn(move || {
            while let Ok(signal) = caught.next() {
                signals.received(signal);
            }
        });
        if input != Input::None {
            std::thread::spawn(move || input_channel.send_input());
        }
        Ok(relay)
    }

    /// Sends a signal to the program.
    pub fn signal(&self, signal: i32) {
        self.channel.signal(signal);
    }

    /// Notes that the daemon has taken this many bytes of input, so that more may be sent.
    pub fn input_taken(&self, bytes: u32) {
        self.channel.window.taken(bytes);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The threads use the connection until the process ends, but the terminal must be restored now.
        drop(lock(&self.channel.terminal).take());
    }
}

impl Channel {
    fn received(&self, signal: i32) {
        if signal == Signal::WINCH.as_raw() {
            if lock(&self.terminal).is_some()
                && let Some(size) = terminal::size(io::stdin())
            {
                self.send(&RunInput::Resize(size));
            }
        } else if signal == Signal::TSTP.as_raw() {
            self.stop();
        } else if signal == Signal::HUP.as_raw() && lock(&self.terminal).take().is_some() {
            // Our end closes the program's terminal, and the kernel of its node then sends SIGHUP to all who must get
            // it.
            foreground::die_by(signal);
        } else {
            self.signal(signal);
        }
    }

    /// Stops the program and then this process. SIGCONT wakes us, and is passed on like any signal.
    fn stop(&self) {
        // Send STOP rather than TSTP. The program's process group has no shell on its node, and the kernel ignores TSTP
        // in such an orphaned group.
        self.signal(Signal::STOP.as_raw());
        let raw = lock(&self.terminal);
        if let Some(raw) = &*raw {
            raw.suspend();
        }
        let _ = kill_process(getpid(), Signal::STOP);
        // If the shell continues us in the background (`bg`), the terminal belongs to the shell.
        if let Some(raw) = &*raw
            && !terminal::taken_by_others()
        {
            let _ = raw.resume();
        }
    }

    fn signal(&self, signal: i32) {
        self.send(&RunInput::Signal(signal));
    }

    /// Sends a message. A program that does not read its input cannot delay this: see [`Window`].
    fn send(&self, message: &RunInput) -> bool {
        // If the daemon has closed the connection, the thread that reads replies learns why.
        frame::write(&mut *lock(&self.input), message).is_ok()
    }

    /// Sends standard input to the program until it ends.
    fn send_input(&self) {
        let mut buffer = vec![0; INPUT_BYTES];
        // If another job uses the terminal, a read would stop this process, and with it the program's output.
        while !terminal::taken_by_others() {
            let room = self.window.room().min(INPUT_BYTES);
            let read = match rustix::io::read(io::stdin(), &mut buffer[..room]) {
                Ok(0) => break,
                Ok(read) => read,
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => {
                    let _ = poll(&mut [PollFd::new(&io::stdin(), PollFlags::IN)], None);
                    continue;
                }
                // The terminal is gone, or there never was any input. Treat this as the end of the input.
                Err(_) => break,
            };
            self.window.sent(read);
            if !self.send(&RunInput::Stdin(buffer[..read].to_vec())) {
                return;
            }
        }
        self.send(&RunInput::StdinEnd);
    }
}

/// Limits the input that is sent but not taken, so that the daemon can always buffer it together with later signals.
struct Window {
    room: Mutex<u64>,
    opened: Condvar,
}

impl Window {
    fn new() -> Window {
        Window {
            room: Mutex::new(INPUT_WINDOW_BYTES),
            opened: Condvar::new(),
        }
    }

    /// Waits until input may be sent, and returns how much.
    fn room(&self) -> usize {
        let shut = |room: &mut u64| *room == 0;
        let room = self.opened.wait_while(lock(&self.room), shut).ignore_poison();
        usize::try_from(*room).unwrap_or(usize::MAX)
    }

    fn sent(&self, bytes: usize) {
        let mut room = lock(&self.room);
        *room = room.saturating_sub(bytes as u64);
    }

    fn taken(&self, bytes: u32) {
        let mut room = lock(&self.room);
        // Do not believe a daemon that claims to have taken more than was sent.
        *room = (*room + u64::from(bytes)).min(INPUT_WINDOW_BYTES);
        self.opened.notify_all();
    }
}
