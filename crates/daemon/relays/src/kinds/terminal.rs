//! A terminal. The end is its slave at the origin, and the master of a terminal with EXTPROC at the proxy. So only the
//! origin echoes and edits lines.

mod agreed;

use crate::Relays;
use crate::relay::Kind;
use crate::relay::carrier::{Carrier, Step};
use crate::relay::export::RelayExport;
use crate::relay::proxy::Proxy;
use crate::relay::pump::Host;
use crate::relay::record::ProxyRecord;
use crate::transfer::{ALL_BYTES, discard, or_nothing};
use agreed::{EXTPROC, LOCAL, OUTPUT, agree, agreed, changed, essence, merge, with_extproc};
use dunlin_cluster::relay::{Buffer, Enclosures, Near, Next, Side};
use dunlin_peers::watcher::{readiness, reopen};
use dunlin_process::terminal::{resize, set_settings, slave, state};
use dunlin_proto::stream::TtyState;
use dunlin_sys::critical::Section;
use dunlin_sys::fuse;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::{Errno, ioctl_fionread};
use rustix::pipe::{PIPE_BUF, SpliceFlags, splice};
use rustix::termios::{LocalModes, OptionalActions, OutputModes, SpecialCodeIndex, tcgetattr, tcsetattr};
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// The pause between looks for a change of the settings, which the kernel does not announce.
const SETTINGS_PAUSE: Duration = Duration::from_millis(100);
/// How long the bytes of a socket wait for the terminals of its user.
const CAUGHT_UP_WITHIN: Duration = Duration::from_millis(200);

pub(super) struct Terminal;

impl Kind for Terminal {
    fn carrier(&self) -> Box<dyn Carrier> {
        Box::<Line>::default()
    }

    fn attach(&self, proxy: &Proxy, _: ProxyRecord, _: Vec<OwnedFd>) -> io::Result<()> {
        if !proxy.is_restored {
            agreed::prepare(proxy.far.as_fd(), proxy.buffers.notes())?;
        }
        proxy.watcher.add(&proxy.far)
    }

    /// Its settings may have changed.
    fn has_output(&self, _: &Proxy) -> bool {
        true
    }

    fn can_be_passed(&self) -> bool {
        false
    }

    fn near(&self, host: &mut Host<'_>) -> io::Result<Option<Near>> {
        let master = host.proxy.far.as_fd();
        if readiness(master)?.contains(PollFlags::HUP) {
            return Ok(None);
        }
        let (unread, shutdown) = (waiting_at(slave(master)?.as_fd())?, (false, false));
        Ok(Some(Near { unread, shutdown }))
    }

    fn retire(&self, _: &mut Host<'_>) -> io::Result<bool> {
        Ok(true)
    }

    fn schedule(&self, _: &Proxy, next: Next, _: Instant) -> Next {
        match next {
            Next::OnChange => Next::Within(SETTINGS_PAUSE),
            next => next,
        }
    }

    /// No call copies its input.
    fn gives_copies(&self) -> bool {
        false
    }

    /// It may have a new size.
    fn poll_original(&self, _: &Relays, export: &RelayExport) {
        export.look_soon();
    }
}

/// Programs such as tmux(1) tell each other by a socket that their terminal has changed. So it is brought up to date first.
pub(super) fn catch_up(relays: &Relays, socket: &Proxy) {
    let place = |it: &Proxy| (it.far_node(), it.near.owner);
    let terminals = relays.proxies(|it| it.is::<Terminal>() && place(it) == place(socket));
    let deadline = Instant::now() + CAUGHT_UP_WITHIN;
    terminals.iter().for_each(|terminal| terminal.wake());
    for terminal in terminals {
        let _ = terminal.await_flush(terminal.begin_flush(), deadline);
    }
}

/// Carries input, output and settings.
#[derive(Default)]
struct Line {
    /// The settings in the last request or reply.
    told: Option<TtyState>,
    /// At the origin: whether it was the proxy that has switched on some processing of output. Raw output may then wait.
    was_raw: bool,
    /// At the origin: whether the output begins with an LF whose CR was left out.
    lacks_return: bool,
}

/// poll(2) waits for the line discipline, and shows an end of file (Ctrl-D).
fn waiting_at(end: BorrowedFd<'_>) -> io::Result<u64> {
    let is_ready = readiness(end)?.contains(PollFlags::IN);
    match ioctl_fionread(end) {
        Err(Errno::IO) => Ok(0),
        bytes => Ok(bytes?.max(is_ready.into())),
    }
}

/// The original may block, and its flags are those of programs.
fn without_blocking(step: &Step<'_>) -> io::Result<OwnedFd> {
    reopen(step.turn.end, OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK)
}

fn pour(from: impl AsFd, to: impl AsFd, most: usize) -> rustix::io::Result<usize> {
    fuse::step();
    splice(from, None, to, None, most, SpliceFlags::NONBLOCK)
}

/// Takes a line, or up to `most` bytes in raw mode. The proxy reads a lone VEOF as the end of the file.
fn take_input(step: &Step<'_>, most: u64) -> io::Result<()> {
    let settings = tcgetattr(step.turn.end)?;
    let has_lines = settings.local_modes.contains(LocalModes::ICANON);
    let most = if has_lines {
        PIPE_BUF
    } else {
        PIPE_BUF.min(most as usize)
    };
    let _section = Section::begin();
    match pour(without_blocking(step)?, step.turn.inlet(), most) {
        Ok(0) if has_lines => rustix::io::write(step.turn.inlet(), &[settings.special_codes[SpecialCodeIndex::VEOF]])?,
        taken => or_nothing(taken)?,
    };
    Ok(())
}

/// Takes output, and does not end between a CR and its LF. Half of the buffer's slots are left for that.
fn take_output(step: &mut Step<'_>) -> io::Result<()> {
    let (master, inlet) = (step.turn.end, step.turn.inlet());
    let take = |most| io::Result::Ok(waiting_at(master)? > 0 && or_nothing(pour(master, inlet, most))? > 0);
    for _ in 0..8 {
        if !take(PIPE_BUF)? {
            return Ok(());
        }
    }
    loop {
        let last = step.turn.length(Buffer::Send)? - 1;
        if step.turn.content(last)?.iter().any(|chunk| chunk.0 != b"\r") || !take(1)? {
            return Ok(());
        }
    }
}

/// The output flags that are in effect.
fn processing(settings: &TtyState) -> OutputModes {
    let modes = OutputModes::from_bits_retain(settings.modes[OUTPUT]);
    if modes.contains(OutputModes::OPOST) {
        modes
    } else {
        OutputModes::empty()
    }
}

/// Whether a terminal with these flags may have changed the byte at a position.
fn is_unprocessed(bytes: &[u8], at: usize, modes: OutputModes) -> bool {
    match bytes[at] {
        b'\n' => modes.contains(OutputModes::ONLCR) && !bytes[..at].ends_with(b"\r"),
        b'\r' => {
            let may_be_first = bytes[..at].last().is_none_or(u8::is_ascii_control);
            (modes.contains(OutputModes::OCRNL) || modes.contains(OutputModes::ONOCR) && may_be_first)
                && !(modes.contains(OutputModes::ONLCR) && bytes[at..].starts_with(b"\r\n"))
        }
        b'\t' => modes.contains(OutputModes::XTABS),
        other => modes.contains(OutputModes::OLCUC) && other.is_ascii_lowercase(),
    }
}

/// Delivers as it is what a program has written before it set these flags. Returns whether none of that is left.
fn deliver_raw(step: &mut Step<'_>, to: &OwnedFd, modes: OutputModes) -> io::Result<bool> {
    let bytes = step.turn.undelivered()?;
    let Some(last) = (0..bytes.len()).rfind(|at| is_unprocessed(&bytes, *at, modes)) else {
        return Ok(true);
    };
    // Each change of the settings wakes the export.
    if !readiness(to)?.contains(PollFlags::OUT) {
        return Ok(false);
    }
    let process = |is_on: bool| {
        let mut settings = tcgetattr(to)?;
        settings.output_modes.set(OutputModes::OPOST, is_on);
        tcsetattr(to, OptionalActions::Now, &settings)
    };
    let _section = Section::begin();
    process(false)?;
    let poured = or_nothing(pour(step.turn.outlet(), to, last + 1));
    process(true)?;
    Ok(poured? > last)
}

impl Line {
    /// Both terminals put a CR before each LF (ONLCR). So that of the proxy is left out.
    fn deliver_output(&mut self, step: &mut Step<'_>) -> io::Result<()> {
        let (from, to) = (step.turn.outlet(), without_blocking(step)?);
        let modes = processing(&state(to.as_fd())?);
        let is_processed = modes.contains(OutputModes::ONLCR);
        if self.lacks_return {
            let sent = match is_processed {
                true => pour(from, &to, 1),
                false => rustix::io::write(&to, b"\r"),
            };
            self.lacks_return = or_nothing(sent)? == 0;
        }
        if self.lacks_return || self.was_raw && !deliver_raw(step, &to, modes)? {
            return Ok(());
        }
        let bytes = if is_processed {
            step.turn.undelivered()?
        } else {
            Vec::new()
        };
        let mut rest = &bytes[..];
        loop {
            let length = rest.windows(2).position(|pair| pair == b"\r\n").unwrap_or(ALL_BYTES);
            let poured = or_nothing(pour(from, &to, length))?;
            self.lacks_return &= poured == 0;
            if poured < length {
                return Ok(());
            }
            rest = &rest[length + discard(from, 1)?..];
            self.lacks_return = true;
        }
    }
}

impl Carrier for Line {
    fn tell(&mut self, step: &mut Step<'_>) -> io::Result<Option<Enclosures>> {
        self.told = if step.is_origin() {
            state(step.turn.end).ok()
        } else {
            changed(step.turn.end, step.turn.notes())?
        };
        self.was_raw &= self.told.as_ref().is_some_and(|it| !processing(it).is_empty());
        let change = self.told.filter(|_| !step.is_origin());
        let settings_before = change.map(|it| agreed(step.turn.notes(), it)).transpose()?;
        Ok(self.told.map(|it| Enclosures {
            settings: Some(it),
            settings_before,
            ..Enclosures::default()
        }))
    }

    fn hear(&mut self, step: &mut Step<'_>, told: &Enclosures, _: u64) -> io::Result<bool> {
        let (end, notes) = (step.turn.end, step.turn.notes());
        if let Some(sent) = self.told.filter(|_| !step.is_origin()) {
            agree(notes, &sent)?;
        }
        // An original that has hung up has no settings.
        let (Some(theirs), Ok(own)) = (told.settings, state(end)) else {
            return Ok(false);
        };
        if step.is_origin() {
            let theirs = told
                .settings_before
                .map_or(theirs, |before| merge(theirs, &before, &own));
            self.was_raw |= !processing(&own).contains(processing(&theirs));
            return set_settings(end, &with_extproc(theirs, own.modes[LOCAL])).map(|()| false);
        }
        if essence(&theirs) != essence(&own) && changed(step.turn.end, step.turn.notes())?.is_none() {
            set_settings(end, &with_extproc(theirs, own.modes[LOCAL]))?;
            agree(notes, &theirs)?;
        }
        resize(end, theirs.size).map(|()| false)
    }

    fn has_news(&mut self, step: &mut Step<'_>) -> io::Result<bool> {
        Ok(if step.is_origin() {
            state(step.turn.end).ok() != self.told
        } else {
            changed(step.turn.end, step.turn.notes())?.is_some()
        })
    }

    fn take(&mut self, step: &mut Step<'_>, most: u64) -> io::Result<()> {
        match step.is_origin() {
            true if waiting_at(step.turn.end)? == 0 => Ok(()),
            true => take_input(step, most),
            false => take_output(step),
        }
    }

    fn deliver(&mut self, step: &mut Step<'_>, _: bool) -> io::Result<bool> {
        if step.turn.has_no_reader()? {
            return Ok(false);
        }
        if step.is_origin() {
            return self.deliver_output(step).map(|()| true);
        }
        // A program clears the flag when it restores its old settings.
        let own = state(step.turn.end)?;
        if own.modes[LOCAL] & EXTPROC == 0 {
            set_settings(step.turn.end, &with_extproc(own, EXTPROC))?;
        }
        or_nothing(pour(step.turn.outlet(), step.turn.end, ALL_BYTES)).map(|_| true)
    }

    fn waiting(&mut self, step: &mut Step<'_>) -> io::Result<u64> {
        waiting_at(step.turn.end)
    }

    fn shut_down(&mut self, _: &mut Step<'_>, _: Shutdown) -> io::Result<()> {
        Ok(())
    }

    fn hidden_output(&self) -> Option<u64> {
        Some(128 << 10)
    }
}
