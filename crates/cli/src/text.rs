//! Text for people. It makes text harmless that users have chosen, such as the names of files and programs.
//!
//! Control characters can be commands to a terminal, or begin a line that seems to be ours. The bidirectional controls of
//! Unicode turn the words after them around, also in a browser.

use dunlin_proto::problem::Problem;
use std::fmt::Write as _;
use time::{OffsetDateTime, UtcOffset};

/// Whether a character does more than show itself.
pub fn is_active(c: char) -> bool {
    // The marks of direction, the separators of lines and paragraphs, the embeddings and overrides, and the isolates.
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes one line of a text: each active character becomes `?`.
pub fn plain(text: &str) -> String {
    text.replace(is_active, "?")
}

/// Like [`plain`], with a second line for the hint.
pub fn plain_problem(problem: &Problem) -> String {
    let (what, hint) = (plain(&problem.what), problem.hint.as_deref().map(plain));
    format!("{:#}", Problem { what, hint })
}

/// Like [`plain`], but keeps line feeds and tabs.
pub fn plain_lines(text: &str) -> String {
    text.replace(|c| c != '\n' && c != '\t' && is_active(c), "?")
}

/// Writes the active characters that JSON allows in strings as escapes. The value stays the same.
pub fn plain_json(json: &str) -> String {
    let mut plain = String::with_capacity(json.len());
    for c in json.chars() {
        match c != '\n' && is_active(c) {
            true => write!(plain, "\\u{:04x}", u32::from(c)).expect("strings grow"),
            false => plain.push(c),
        }
    }
    plain
}

/// A command line for a table, after the name of its program.
pub fn title(name: Option<&str>, command: &str) -> String {
    plain(&name.map_or(command.into(), |name| format!("[{name}] {command}")))
}

/// The date and time here, as people write them. In UTC if the time zone is not known.
pub fn clock(at_ms: u64) -> String {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at_ms) * 1_000_000);
    let at = at.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let at = at.to_offset(UtcOffset::local_offset_at(at).unwrap_or(UtcOffset::UTC));
    format!(
        "{} {:02}:{:02}:{:02}.{:03}",
        at.date(),
        at.hour(),
        at.minute(),
        at.second(),
        at.millisecond()
    )
}

/// An age in its largest unit, such as `5m`.
pub fn age(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')];
    let (length, unit) = units
        .into_iter()
        .find(|(length, _)| seconds >= *length)
        .unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

/// Formats a size in bytes with up to three digits and a unit.
pub fn bytes(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "K", "M", "G", "T"] {
        if value < 999.5 || unit == "T" {
            let digits = usize::from(value < 9.95 && unit != "B");
            return format!("{value:.digits$}{unit}");
        }
        value /= 1024.0;
    }
    unreachable!("the last unit takes everything")
}
