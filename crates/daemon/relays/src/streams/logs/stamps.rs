//! Puts its time in front of each line of a log.

use dunlin_proto::control::LOG_TIME_BYTES;
use dunlin_runs::logs::Mark;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

/// The limit of one reply.
const MAX_BYTES: usize = 64 << 10;
/// RFC 3339 has no later time.
const LAST_MS: u64 = 253_402_300_799_999;

/// Follows the lines of one log.
pub(super) struct Stamper {
    since_ms: u64,
    /// Whether the line that has begun is shown. `None` between two lines.
    shows_line: Option<bool>,
}

impl Stamper {
    pub(super) fn new(since_ms: u64) -> Stamper {
        Stamper {
            since_ms,
            shows_line: None,
        }
    }

    /// Passes the next bytes on. A line has the time of its first byte, and one without a time counts as the oldest.
    pub(super) fn tell(
        &mut self,
        bytes: &[u8],
        marks: &[Mark],
        tell: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut text = Vec::new();
        let mut position = 0;
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let before = &marks[..marks.partition_point(|(start, _)| *start <= position)];
            let time_ms = before.last().map_or(0, |(_, time_ms)| *time_ms);
            let is_shown = self.shows_line.unwrap_or(time_ms >= self.since_ms);
            if is_shown {
                if self.shows_line.is_none() {
                    text.extend(stamp(time_ms).bytes());
                }
                text.extend(line);
            }
            self.shows_line = (!line.ends_with(b"\n")).then_some(is_shown);
            position += line.len() as u64;
        }
        match text.is_empty() {
            true => tell(text),
            false => text.chunks(MAX_BYTES).try_for_each(|part| tell(part.into())),
        }
    }
}

fn stamp(time_ms: u64) -> String {
    match time_ms {
        1..=LAST_MS => format!(
            "{} ",
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms))
        ),
        _ => format!("{:LOG_TIME_BYTES$}", "-"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_keeps_the_time_of_its_beginning_over_two_reads() {
        let shown = |since_ms| {
            let mut stamper = Stamper::new(since_ms);
            let mut text = Vec::new();
            for (bytes, marks) in [
                ("old\nfir", &[(4, 1000)][..]),
                ("st\nsecond\n", &[(0, 2000), (3, 3000)]),
            ] {
                let mut keep = |part: Vec<u8>| {
                    text.extend(part);
                    Ok(())
                };
                stamper.tell(bytes.as_bytes(), marks, &mut keep).unwrap();
            }
            String::from_utf8(text).unwrap()
        };
        let second = "1970-01-01T00:00:03.000Z second\n";
        assert_eq!(
            shown(0),
            format!("{:25}old\n1970-01-01T00:00:01.000Z first\n{second}", "-")
        );
        assert_eq!(shown(1001), second);
    }
}
