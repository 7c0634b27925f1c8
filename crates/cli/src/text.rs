//! Makes text harmless that users have chosen, such as the names of files and programs.
//!
//! Control characters can be commands to a terminal, or begin a line that seems to be ours. The bidirectional controls of
//! Unicode turn the words after them around, also in a browser.

use std::fmt::Write as _;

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
