//! `dunlin attach`: follows the log of a detached run, and types into its terminal. The daemons keep nothing for that.

use crate::exit::{self, FAILED, Failed, Outcome};
use crate::run::exit_as;
use crate::terminal::{self, Raw};
use crate::{Target, output};
use dunlin_proto::control::{ExitStatus, Reply, Request, Typing, WindowSize};
use dunlin_proto::ids::Pid;
use dunlin_sys::foreground::Caught;
use rustix::process::Signal;
use std::io::{self, IsTerminal, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// Ctrl-\.
const DETACH_KEY: u8 = 0x1c;
/// Ends what a full-screen program has set: colours, a hidden cursor, its own screen, the mouse and bracketed paste.
const PLAIN_SCREEN: &[u8] = b"\x1b[0m\x1b[?25h\x1b[?1047l\x1b[?1000;1002;1003;1004;1006;2004l\r\n";
/// How long the log may be silent after the program's end. Processes in the background can keep it open.
const LAST_OUTPUT_WITHIN: Duration = Duration::from_secs(2);
/// How long the last keys may take. The user can also leave a program that reads none.
const LAST_KEYS_WITHIN: Duration = Duration::from_secs(1);
/// How many reads of the input may wait for the program.
const MAX_WAITING_READS: usize = 256;

enum News {
    Output(Vec<u8>),
    LogEnded,
    Exited(ExitStatus),
    Detached,
    Signalled(i32),
    Broken(Failed),
}

#[derive(Clone)]
struct Attachment {
    pid: Pid,
    target: Target,
    news: SyncSender<News>,
}

/// Ends as the program does, or with 0 if the user detaches.
pub fn attach(process: &str, target: &Target) -> Outcome {
    exit_as(session(process, target).map_err(Failed::into_program_failure)?)
}

fn session(process: &str, target: &Target) -> Result<ExitStatus, Failed> {
    let (pid, target, (news, heard)) = (target.pid(process)?, target.clone(), sync_channel(0));
    let it = Attachment { pid, target, news };
    it.send(&[], None)?;
    let failed = |error: &dyn std::fmt::Display| Failed::new(FAILED, format!("the terminal: {error}"));
    let signals = [Signal::HUP, Signal::INT, Signal::TERM, Signal::WINCH].map(Signal::as_raw);
    let caught = Caught::new(&signals).map_err(|error| failed(&error))?;
    let raw = terminal::is_ours()
        .then(Raw::enter)
        .transpose()
        .map_err(|error| failed(&error))?;
    if raw.is_some() {
        output::write(2, b"dunlin: Ctrl-\\ detaches\r\n")?;
    }
    it.spawn(Attachment::follow_log);
    it.spawn(|it| match it.target.ask(&Request::Wait { pid: it.pid })? {
        Reply::Exited(status) => Ok(Some(News::Exited(status))),
        other => Err(exit::unexpected(other)),
    });
    it.spawn(move |it| {
        loop {
            match caught.next() {
                Ok(signal) if signal == Signal::WINCH.as_raw() => it.send(&[], terminal::size(io::stdin()))?,
                other => return Ok(other.ok().map(News::Signalled)),
            }
        }
    });
    show(&it, &heard)
}

/// Shows the output until the attachment ends.
fn show(it: &Attachment, heard: &Receiver<News>) -> Result<ExitStatus, Failed> {
    let (mut end, mut has_log_ended, mut is_typing) = (None, false, false);
    loop {
        let news = match end {
            Some(Ok(status)) if has_log_ended => return Ok(status),
            Some(_) => heard.recv_timeout(LAST_OUTPUT_WITHIN).ok(),
            None => heard.recv().ok(),
        };
        match news {
            Some(News::Output(bytes)) => {
                if output::write(1, &bytes)? == output::Reader::Closed {
                    return Ok(ExitStatus::Code(0));
                }
                // The log is followed by now, so no answer to a key is missed.
                if !std::mem::replace(&mut is_typing, true) {
                    it.spawn(Attachment::pass_keys);
                }
            }
            Some(News::LogEnded) => has_log_ended = true,
            Some(News::Exited(status)) => end = Some(Ok(status)),
            Some(News::Detached) => {
                if io::stdout().is_terminal() {
                    output::write(1, PLAIN_SCREEN)?;
                }
                return Ok(ExitStatus::Code(0));
            }
            Some(News::Signalled(signal)) => return Ok(ExitStatus::Signal { signal, core: false }),
            // The program has just ended, and its status follows.
            Some(News::Broken(why)) if why.code == exit::NOT_THERE => end = end.or(Some(Err(why))),
            Some(News::Broken(why)) => return end.unwrap_or(Err(why)),
            None => return end.expect("only the wait after an end has a time limit"),
        }
    }
}

impl Attachment {
    /// Starts a thread, which lasts until this process ends.
    fn spawn(&self, work: impl FnOnce(&Attachment) -> Result<Option<News>, Failed> + Send + 'static) {
        let it = self.clone();
        std::thread::spawn(move || {
            let last = work(&it).unwrap_or_else(|why| Some(News::Broken(why)));
            last.map(|news| it.news.send(news))
        });
    }

    fn send(&self, keys: &[u8], size: Option<WindowSize>) -> Result<(), Failed> {
        let (pid, keys) = (self.pid, keys.to_vec());
        match self.target.ask(&Request::Type(Typing { pid, keys, size }))? {
            Reply::Done => Ok(()),
            other => Err(exit::about(pid, other)),
        }
    }

    /// Begins with the last line, which has the prompt. Older output may ask the terminal questions, whose answers would be typed.
    fn follow_log(&self) -> Result<Option<News>, Failed> {
        let (pid, follow, tail) = (self.pid, true, Some(1));
        let last = self.target.follow(&Request::Logs { pid, follow, tail }, |reply| {
            if let Reply::Output { bytes, .. } = reply {
                // This fails only while the command ends.
                let _ = self.news.send(News::Output(bytes));
            }
            Ok(())
        })?;
        match last {
            Reply::Done => Ok(Some(News::LogEnded)),
            other => Err(exit::about(pid, other)),
        }
    }

    fn pass_keys(&self) -> Result<Option<News>, Failed> {
        // A program draws its screen anew when the size changes.
        if let Some(size) = terminal::size(io::stdin()) {
            self.send(
                &[],
                Some(WindowSize {
                    rows: size.rows.saturating_add(1),
                    ..size
                }),
            )?;
            self.send(&[], Some(size))?;
        }
        let ((queue, waiting), (done, is_done)) = (sync_channel::<Vec<u8>>(MAX_WAITING_READS), sync_channel::<()>(0));
        self.spawn(move |it| {
            let _done = done;
            waiting.iter().try_for_each(|keys| it.send(&keys, None)).map(|()| None)
        });
        let mut buffer = [0; Typing::MAX_KEYS];
        while !terminal::taken_by_others() {
            let keys = match io::stdin().read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => &buffer[..length],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(Failed::new(FAILED, format!("standard input: {error}"))),
            };
            let detach_at = keys.iter().position(|key| *key == DETACH_KEY);
            // The other thread reports its own failure.
            let _ = queue.send(keys[..detach_at.unwrap_or(keys.len())].to_vec());
            if detach_at.is_some() {
                drop(queue);
                let _ = is_done.recv_timeout(LAST_KEYS_WITHIN);
                return Ok(Some(News::Detached));
            }
        }
        Ok(None)
    }
}
