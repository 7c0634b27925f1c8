//! How far the long work on checkpoints is, for the commands that wait for it.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// One stage of such work. It lasts until it is dropped.
pub(crate) struct Activity {
    /// The first process of the program.
    subject: Pid,
    stage: &'static str,
    bytes: AtomicU64,
}

impl Activity {
    pub(crate) fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds all that is written through the result.
    pub(crate) fn counting(&self, to: impl Write) -> impl Write {
        Counting(self, to)
    }
}

struct Counting<'a, W>(&'a Activity, W);

impl<W: Write> Write for Counting<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes).inspect(|count| self.0.add(*count as u64))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

/// Those of this node.
#[derive(Default)]
pub(crate) struct Activities(Mutex<Vec<Weak<Activity>>>);

impl Activities {
    pub(crate) fn begin(&self, subject: Pid, stage: &'static str) -> Arc<Activity> {
        let bytes = AtomicU64::default();
        let activity = Arc::new(Activity { subject, stage, bytes });
        let mut all = lock(&self.0);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&activity));
        activity
    }

    /// The latest stage for a program, in words.
    pub(crate) fn of(&self, subject: Pid) -> Option<String> {
        let all = lock(&self.0);
        let latest = all.iter().filter_map(Weak::upgrade).rfind(|it| it.subject == subject)?;
        Some(match latest.bytes.load(Ordering::Relaxed) >> 20 {
            0 => latest.stage.into(),
            mebibytes => format!("{}: {mebibytes} MiB", latest.stage),
        })
    }
}
