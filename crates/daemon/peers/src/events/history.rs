//! The latest events of this node: in memory, and as lines of JSON in two files on its disk.
//!
//! When the file is full, it replaces the older one. A daemon that is killed leaves at most its last line half written. The
//! files are not synced, because a dead node may mean thousands of events, so a machine that loses its power may forget its
//! last seconds.

use dunlin_nest::Record;
use dunlin_proto::events::ClusterEvent;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The files in `disk_dir`: that with the newest events, and the one before.
pub const FILES: [&str; 2] = ["events", "events.old"];
/// How many events one file has. Both together have all that are kept.
const IN_FILE: usize = 5000;

/// An event as it is stored.
#[derive(Debug, Serialize, Deserialize)]
struct Line {
    version: u16,
    #[serde(flatten)]
    event: ClusterEvent,
}

impl Record for Line {
    const KIND: &'static str = "event";
    const VERSION: u16 = 1;
}

#[derive(Debug)]
pub(super) struct History {
    directory: PathBuf,
    /// In the order of their numbers.
    events: VecDeque<ClusterEvent>,
    /// The newer file, and how many events it has. `None` if it could not be opened.
    newer: Option<(File, usize)>,
    /// Whether the last write has failed. It may have left half a line.
    has_failed: bool,
}

impl History {
    /// Reads what is stored. What cannot be read is named in the log, and left out.
    pub(super) fn open(directory: &Path) -> History {
        let mut history = History {
            directory: directory.into(),
            events: VecDeque::new(),
            newer: None,
            has_failed: false,
        };
        let [newer, older] = FILES.map(|name| directory.join(name));
        let (before, _) = read(&older);
        let (after, is_whole) = read(&newer);
        let count = after.len();
        for event in before.into_iter().chain(after) {
            if history.events.back().is_none_or(|last| last.number < event.number) {
                history.events.push_back(event);
            }
        }
        let opened = append_to(&newer).and_then(|mut file| {
            if !is_whole {
                file.write_all(b"\n")?;
            }
            Ok((file, count))
        });
        match opened {
            Ok(opened) => history.newer = Some(opened),
            Err(error) => tracing::warn!(%error, file = %newer.display(), "events are kept in memory only"),
        }
        history
    }

    /// Adds an event and gives it its number. If the last one says the same, that is enough.
    pub(super) fn add(&mut self, event: ClusterEvent) {
        let last = self.events.back();
        let undated = |event: &ClusterEvent| ClusterEvent {
            number: 0,
            at_ms: 0,
            ..event.clone()
        };
        if last.is_some_and(|last| undated(last) == undated(&event)) {
            return;
        }
        let number = last.map_or(1, |last| last.number + 1);
        let event = ClusterEvent { number, ..event };
        let written = self.write(&event);
        if let (false, Err(error)) = (std::mem::replace(&mut self.has_failed, written.is_err()), written) {
            tracing::warn!(%error, "events are kept in memory only, until the disk takes them again");
        }
        self.events.push_back(event);
        if self.events.len() > FILES.len() * IN_FILE {
            self.events.pop_front();
        }
    }

    fn write(&mut self, event: &ClusterEvent) -> io::Result<()> {
        let Some((file, count)) = &mut self.newer else {
            return Ok(());
        };
        if *count >= IN_FILE {
            let [newer, older] = FILES.map(|name| self.directory.join(name));
            std::fs::rename(&newer, older)?;
            (*file, *count) = (append_to(&newer)?, 0);
        }
        let mut line = serde_json::to_vec(&Line {
            version: Line::VERSION,
            event: event.clone(),
        })?;
        line.push(b'\n');
        if self.has_failed {
            line.insert(0, b'\n');
        }
        file.write_all(&line)?;
        *count += 1;
        Ok(())
    }

    /// The next events after the one with this number, at most so many, and whether there are more.
    pub(super) fn after(&self, seen: u64, most: usize) -> (Vec<&ClusterEvent>, bool) {
        // If the reader has seen more than there is, this node has lost its disk since.
        let is_known = self.events.back().is_some_and(|last| seen <= last.number);
        let from = self.events.partition_point(|event| is_known && event.number <= seen);
        let next = self.events.range(from..).take(most).collect();
        (next, self.events.len() > from + most)
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

/// The events in a file, and whether its last line is whole.
fn read(path: &Path) -> (Vec<ClusterEvent>, bool) {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, file = %path.display(), "earlier events cannot be read");
            }
            return (Vec::new(), true);
        }
    };
    let mut events = Vec::new();
    let lines = bytes.split(|byte| *byte == b'\n').enumerate();
    for (index, line) in lines.filter(|(_, line)| !line.is_empty()) {
        match parse(line) {
            Ok(event) => events.push(event),
            Err(why) => {
                tracing::warn!(file = %path.display(), line = index + 1, why, "an event cannot be read, and is skipped")
            }
        }
    }
    (events, bytes.last().is_none_or(|last| *last == b'\n'))
}

/// Reads a line that this version has written, or the one before or after it.
fn parse(line: &[u8]) -> Result<ClusterEvent, String> {
    let Line { version, event } = serde_json::from_slice(line).map_err(|error| error.to_string())?;
    match version.abs_diff(Line::VERSION) {
        0 | 1 => Ok(event),
        _ => Err(format!(
            "it has version {version}, and this dunlin reads {}",
            Line::VERSION
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Directory {
            let path = std::env::temp_dir().join(format!("dunlin-events-{name}-{}", std::process::id()));
            std::fs::create_dir(&path).unwrap();
            Directory(path)
        }

        fn texts(&self) -> Vec<String> {
            let history = History::open(&self.0);
            history.events.iter().map(|event| event.text.clone()).collect()
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    fn event(text: &str) -> ClusterEvent {
        ClusterEvent {
            number: 0,
            at_ms: 1,
            view: 1,
            node: "n1".into(),
            kind: "dead".into(),
            about: None,
            pid: None,
            uid: None,
            text: text.into(),
        }
    }

    #[test]
    fn the_latest_events_are_kept_and_no_more() {
        let directory = Directory::new("bounded");
        let mut history = History::open(&directory.0);
        let all = 3 * IN_FILE + 1;
        (0..all).for_each(|n| history.add(event(&n.to_string())));
        assert_eq!(history.events.len(), 2 * IN_FILE);
        drop(history);
        let kept = directory.texts();
        assert_eq!(kept.last(), Some(&(all - 1).to_string()));
        assert!(kept.len() > IN_FILE && kept.len() <= 2 * IN_FILE, "{}", kept.len());
        let mut history = History::open(&directory.0);
        history.add(event("next"));
        assert_eq!(history.events.back().unwrap().number, all as u64 + 1);
    }

    #[test]
    fn a_daemon_that_is_killed_loses_at_most_the_line_it_writes() {
        let directory = Directory::new("killed");
        let mut history = History::open(&directory.0);
        ["a", "b"].iter().for_each(|text| history.add(event(text)));
        drop(history);
        let file = directory.0.join(FILES[0]);
        let whole = std::fs::read(&file).unwrap();
        for length in whole.len() / 2 + 1..whole.len() - 1 {
            std::fs::write(&file, &whole[..length]).unwrap();
            History::open(&directory.0).add(event("c"));
            assert_eq!(directory.texts(), ["a", "c"], "{length} bytes");
        }
    }

    #[test]
    fn what_cannot_be_read_is_skipped() {
        let directory = Directory::new("skipped");
        let mut history = History::open(&directory.0);
        ["a", "b", "c", "d"].iter().for_each(|text| history.add(event(text)));
        drop(history);
        let file = directory.0.join(FILES[0]);
        let text = std::fs::read_to_string(&file).unwrap();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines[0] = lines[0].replace("\"version\":1", "\"version\":2,\"new\":[1]");
        lines[1] = lines[1].replace("\"version\":1", "\"version\":3");
        lines[2] = "\u{0}{".into();
        std::fs::write(&file, lines.join("\n") + "\n").unwrap();
        assert_eq!(directory.texts(), ["a", "d"]);
    }

    #[test]
    fn a_reader_gets_what_it_has_not_seen() {
        let directory = Directory::new("pages");
        let mut history = History::open(&directory.0);
        // The second one says nothing new.
        ["a", "a", "b", "c"].iter().for_each(|text| history.add(event(text)));
        let after = |seen, most| {
            let (events, has_more) = history.after(seen, most);
            let texts: String = events.iter().map(|event| event.text.as_str()).collect();
            (texts, has_more)
        };
        assert_eq!(after(0, 2), ("ab".into(), true));
        assert_eq!(after(2, 2), ("c".into(), false));
        assert_eq!(after(3, 2), (String::new(), false));
        assert_eq!(after(99, 9), ("abc".into(), false));
    }
}
