//! The signals that commands send, and the short form of `dunlin kill`.

pub use dunlin_proto::signals::{name, parse};
use std::ffi::OsString;

/// The signal that `kill` sends by default.
pub const TERM: i32 = 15;
pub const KILL: i32 = 9;
pub const CONT: i32 = 18;

/// Turns `kill -9` or `kill -KILL` in a command line into `kill --signal=9`. The parser has no such options, and would take
/// all options after a PID for processes if it allowed hyphens there.
///
/// After a process, the word stays and is refused, because kill(1) takes a negative number there for a process group.
pub fn spell_out(mut line: Vec<OsString>) -> Vec<OsString> {
    let (mut is_kill, mut is_value) = (false, false);
    for word in line.iter_mut().skip(1) {
        let text = word.to_string_lossy().into_owned();
        if std::mem::take(&mut is_value) {
            continue;
        }
        match text.strip_prefix('-').map(parse) {
            None if text == "kill" && !is_kill => is_kill = true,
            None => break,
            Some(Ok(signal)) if is_kill => *word = format!("--signal={signal}").into(),
            Some(_) if text == "--" => break,
            // All options that are allowed here have a value, except those that only print a text.
            Some(_) => is_value = text == "-s" || text.starts_with("--") && !text.contains('='),
        }
    }
    line
}
