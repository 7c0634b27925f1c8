//! What a restored process makes for other programs to find, before the move is decided.

use dunlin_process::descriptors::nameless::beside;
use dunlin_process::files::{NestFiles, hidden_name};
use dunlin_process::image::Plan;
use dunlin_sys::sysv::{self, Segment};
use rustix::fs::{AtFlags, unlinkat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

/// How long killed processes may take to end.
const PATIENCE: Duration = Duration::from_millis(500);

/// Files and System V segments that a move makes. If the daemon dies before the move is decided, the next one removes them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findable {
    /// The hidden paths of files in /dev/shm and of unix sockets.
    pub files: BTreeSet<Vec<u8>>,
    /// The segments.
    pub segments: Vec<Segment>,
}

impl Findable {
    /// Adds what a process with this plan will need. `tag` is that of the move's hidden files. Returns whether anything is new.
    pub fn add(&mut self, plan: &Plan, tag: &str) -> bool {
        let before = (self.files.len(), self.segments.len());
        let names = plan.image.files.names().into_iter();
        self.files
            .extend(names.map(|(path, id)| beside(&path, &hidden_name(tag, id.1))));
        self.files
            .extend(plan.image.files.fifos().filter_map(|fifo| fifo.hidden_path(tag)));
        let segments = plan.image.segments_of_nest().copied();
        let new: Vec<Segment> = segments.filter(|segment| !self.segments.contains(segment)).collect();
        self.segments.extend(new);
        before != (self.files.len(), self.segments.len())
    }

    /// Removes the files, and the segments that no process has attached. `namespace` is the nest's IPC namespace.
    pub fn remove(&self, nest: &NestFiles<'_>, namespace: BorrowedFd<'_>) -> io::Result<()> {
        for path in &self.files {
            // A file that is not there was not made yet, or has its own name by now.
            if let Ok((directory, name)) = nest.place(path) {
                let _ = unlinkat(directory, name, AtFlags::empty());
            }
        }
        for segment in &self.segments {
            // Another program here may have a segment with this id. Those of the move are attached until its processes are gone.
            let deadline = Instant::now() + PATIENCE;
            while let Ok((found, attached)) = sysv::stat(namespace, segment.id) {
                if found != *segment || Instant::now() > deadline {
                    break;
                }
                match attached {
                    0 => sysv::remove(namespace, segment.id)?,
                    _ => std::thread::sleep(Duration::from_millis(5)),
                }
            }
        }
        Ok(())
    }
}
