//! Finds out whether a process is in the middle of reading a file in /proc or /sys. Such a process cannot move now.
//!
//! The kernel produces the text of such a file while it is read, and the other node's text differs. So a reader in the
//! middle of a list would miss lines. But many programs only keep such a file open. So its position is watched before
//! the freeze, and *rests* if it stays the same while each thread has had [`RESTS_FOR`] to read on.
//!
//! No position rests in the middle of a [list](is_within_list). Its reader may pause for any time at each line.
//!
//! Two looks would not do: a program that reads a file again and again passes the same positions. The file itself must
//! not be read here, because that would change where the kernel continues. See seq_file in the kernel's documentation.

use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::{ProcDir, parse_schedstat};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const RESTS_FOR: Duration = Duration::from_millis(150);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// After this time, no position rests in a process that has a starved thread.
const WATCHED_AT_MOST: Duration = Duration::from_secs(3);
/// How long a freeze waits for a busy reader to finish, and how often it looks.
const GAP_WITHIN: Duration = Duration::from_millis(300);
const GAP_LOOK_EVERY: Duration = Duration::from_micros(200);

/// The files of the kernel that a process has begun to read.
#[derive(Debug)]
pub(super) struct Readings {
    host: i32,
    /// Those that each look has found at the same position.
    unchanged: Vec<Glimpse>,
    /// The descriptors of the others.
    busy: Vec<i32>,
    /// The threads that have not had their time yet.
    threads: Vec<Thread>,
}

#[derive(Debug)]
struct Thread {
    tid: i32,
    ran_ns: Option<u64>,
    /// For how long it could have read on.
    had: Duration,
}

impl Readings {
    pub(super) fn of(host: i32, glimpses: &[Glimpse]) -> Readings {
        let unchanged = Vec::from_iter(begun(host, glimpses).filter(|it| !is_within_list(host, it)).cloned());
        let tids = (!unchanged.is_empty()).then(|| ProcDir::process(host).threads().unwrap_or_default());
        let (ran_ns, had) = (None, Duration::ZERO);
        Readings {
            host,
            unchanged,
            busy: Vec::new(),
            threads: tids
                .into_iter()
                .flatten()
                .map(|tid| Thread { tid, ran_ns, had })
                .collect(),
        }
    }

    /// Watches running processes, all at once, until each position has changed or rests.
    pub(super) fn watch(mut all: Vec<&mut Readings>) {
        let deadline = Instant::now() + WATCHED_AT_MOST;
        loop {
            all.retain(|it| !it.unchanged.is_empty() && !it.threads.is_empty());
            if all.is_empty() || Instant::now() > deadline {
                return;
            }
            std::thread::sleep(LOOK_EVERY);
            all.iter_mut().for_each(|it| it.look());
        }
    }

    fn look(&mut self) {
        self.threads.retain_mut(|thread| {
            let dir = ProcDir::thread(self.host, thread.tid);
            let ran_ns = dir
                .bytes("schedstat")
                .ok()
                .and_then(|text| Some(parse_schedstat(&text)?.0));
            let has_run = std::mem::replace(&mut thread.ran_ns, ran_ns) != ran_ns || ran_ns.is_none();
            let is_held_up = matches!(dir.state(), Ok(Some('R' | 'D')))
                || dir.text("wchan").is_ok_and(|name| name == "handle_userfault");
            if has_run || !is_held_up {
                thread.had += LOOK_EVERY;
            }
            thread.had < RESTS_FOR
        });
        let dir = ProcDir::process(self.host);
        let has_changed =
            |then: &mut Glimpse| !matches!(Glimpse::of(&dir, then.number()), Ok(Some(now)) if now == *then);
        self.busy
            .extend(self.unchanged.extract_if(.., has_changed).map(|it| it.number()));
    }

    /// Waits for a moment in which no busy descriptor is in the middle of a file. Chance seldom finds one in a program
    /// that reads most of the time.
    pub(super) fn await_gap(mut all: Vec<&Readings>) {
        all.retain(|it| !it.busy.is_empty());
        let deadline = Instant::now() + GAP_WITHIN;
        // One look could fall between two files that are read in a row.
        let mut quiet_looks = 0;
        while !all.is_empty() && quiet_looks < 3 && Instant::now() < deadline {
            std::thread::sleep(GAP_LOOK_EVERY);
            quiet_looks = if all.iter().any(|it| it.is_reading()) {
                0
            } else {
                quiet_looks + 1
            };
        }
    }

    fn is_reading(&self) -> bool {
        let dir = ProcDir::process(self.host);
        let now = Vec::from_iter(self.busy.iter().filter_map(|number| Glimpse::of(&dir, *number).ok()?));
        begun(self.host, &now).next().is_some()
    }

    /// The obstacles of the stopped process, which has these descriptors now.
    pub(super) fn obstacles(&self, pid: Pid, glimpses: &[Glimpse]) -> Vec<Obstacle> {
        let rests = |glimpse: &Glimpse| self.threads.is_empty() && self.unchanged.contains(glimpse);
        let refuse = |glimpse: &Glimpse| {
            obstacle::passing(obstacle::descriptor(
                pid,
                glimpse.number(),
                glimpse.link().display(),
                // The position tells the next attempt that the program has read on.
                &format!(
                    "it is being read just now (at byte {}), and its text goes on otherwise on the other node",
                    glimpse.position()
                ),
                "try again when the program has read it to the end, or has closed it",
            ))
        };
        begun(self.host, glimpses).filter(|it| !rests(it)).map(refuse).collect()
    }
}

/// The files of the kernel that are not at their start.
fn begun(host: i32, glimpses: &[Glimpse]) -> impl Iterator<Item = &Glimpse> {
    let is_in_tree = |glimpse: &Glimpse| ["/proc", "/sys"].iter().any(|top| glimpse.link().starts_with(top));
    let candidates = glimpses.iter().filter(move |it| it.position() != 0 && is_in_tree(it));
    candidates.filter(move |glimpse| {
        let link = ProcDir::process(host).path(&format!("fd/{}", glimpse.number()));
        // If the file was closed meanwhile, nobody reads it.
        std::fs::metadata(&link).is_ok_and(|m| m.is_file())
            && dunlin_process::descriptors::file::is_of_kernel(&link).unwrap_or(false)
    })
}

/// Whether more text follows in a file whose lines come and go. Programs keep other files open after their first lines, and
/// rewind them later.
fn is_within_list(host: i32, glimpse: &Glimpse) -> bool {
    const LISTS: [&str; 14] = [
        "maps",
        "smaps",
        "numa_maps",
        "mounts",
        "mountinfo",
        "mountstats",
        "locks",
        "net/tcp",
        "net/tcp6",
        "net/udp",
        "net/udp6",
        "net/unix",
        "net/route",
        "net/arp",
    ];
    let has_more = || {
        // This is another description, so the program's own stays as it is.
        let own = std::fs::File::open(ProcDir::process(host).path(&format!("fd/{}", glimpse.number())))?;
        own.read_at(&mut [0], glimpse.position())
    };
    LISTS.iter().any(|name| glimpse.link().ends_with(name)) && has_more().is_ok_and(|length| length > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_process::descriptors::glimpse::glimpse;
    use std::fs::File;
    use std::io::{Read, Seek};
    use std::process::Command;

    /// The number of obstacles of a sleeper whose input is at byte 8 of a file in /proc, before and after `between`.
    fn obstacles_after(between: impl FnOnce(&mut File, &mut Readings)) -> usize {
        let mut file = File::open("/proc/meminfo").unwrap();
        file.read_exact(&mut [0; 8]).unwrap();
        obstacles_with(file, between)
    }

    fn obstacles_with(mut file: File, between: impl FnOnce(&mut File, &mut Readings)) -> usize {
        let mut sleeper = Command::new("sleep")
            .arg("60")
            .stdin(file.try_clone().unwrap())
            .spawn()
            .unwrap();
        let host = sleeper.id() as i32;
        let glimpses = || glimpse(&ProcDir::process(host)).unwrap();
        let mut readings = Readings::of(host, &glimpses());
        between(&mut file, &mut readings);
        let found = readings.obstacles(Pid(129), &glimpses());
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        found.len()
    }

    #[test]
    fn a_position_rests_only_after_a_watch() {
        assert_eq!(obstacles_after(|_, readings| readings.look()), 1);
        assert_eq!(obstacles_after(|_, readings| Readings::watch(vec![readings])), 0);
    }

    #[test]
    fn a_position_in_a_list_rests_only_at_its_end() {
        for (length, obstacles) in [(8, 1), (u64::MAX, 0)] {
            let mut file = File::open("/proc/self/mounts").unwrap();
            std::io::copy(&mut file.by_ref().take(length), &mut std::io::sink()).unwrap();
            let watch = |_: &mut File, readings: &mut Readings| Readings::watch(vec![readings]);
            assert_eq!(obstacles_with(file, watch), obstacles, "after {length} bytes");
        }
    }

    #[test]
    fn a_reader_that_comes_back_to_a_position_does_not_rest() {
        let again = |file: &mut File, readings: &mut Readings| {
            file.rewind().unwrap();
            readings.look();
            assert!(!readings.is_reading());
            file.read_exact(&mut [0; 8]).unwrap();
            assert!(readings.is_reading());
            Readings::watch(vec![readings]);
        };
        assert_eq!(obstacles_after(again), 1);
    }
}
