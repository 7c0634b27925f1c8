//! Reads the address space of a running program, even if the program keeps changing it.
//!
//! Each link in `/proc/PID/map_files` is named by the address range of its mapping. So mremap(2) makes a listed link vanish.

use super::MAX_LISTED_BYTES;
use super::stop::disturbed;
use dunlin_process::error::CaptureError;
use dunlin_process::memory::listing::{Lister, Listing};
use dunlin_process::memory::space;
use dunlin_process::tracee::pause::Pause;
use dunlin_proto::ids::Pid;
use dunlin_sys::PAGE;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps;
use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

/// No further thread is paused after this time. Each can take seconds to stop.
const PAUSE_WITHIN: Duration = Duration::from_secs(5);

/// Lists the mappings, and has `read` look at them. If that misses a link twice, the threads that have run are paused for it.
pub(super) fn read<T>(
    (pid, host): (Pid, i32),
    lister: &Lister,
    read: impl Fn(&Listing) -> io::Result<T>,
) -> Result<(Listing, T), CaptureError> {
    let (dir, mut listing) = (ProcDir::process(host), Listing::new());
    let activity = |tid: i32| (tid, ProcDir::thread(host, tid).text("schedstat").ok());
    let mut before = BTreeSet::new();
    for is_repeated in [false, true] {
        if is_repeated {
            before.extend(dir.threads()?.into_iter().map(activity));
        }
        listing = lister.list(host, &maps::parse(&dir.bytes("maps")?).map_err(io::Error::from)?)?;
        match read(&listing) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !dir.is_ending() => {}
            found => return Ok((listing, found?)),
        }
    }
    let is_large = dir.stat()?.rss_pages * PAGE > MAX_LISTED_BYTES;
    let runs = |tid: &i32| {
        let thread = ProcDir::thread(host, *tid);
        let has_run = matches!(thread.state(), Ok(Some('R' | 'D'))) || !before.contains(&activity(*tid));
        has_run && disturbed(pid, pid.0, (host, *tid)).is_none()
    };
    // A thread that cannot be paused may have ended. Otherwise the move is attempted again.
    let deadline = Instant::now() + PAUSE_WITHIN;
    let threads = dir
        .threads()?
        .into_iter()
        .filter(runs)
        .take_while(|_| Instant::now() < deadline);
    let pauses = Vec::from_iter(threads.filter_map(|tid| Pause::begin(tid).ok()));
    let found = (|| {
        let listing = match is_large {
            true => space::relisting(maps::parse(&dir.bytes("maps")?)?, &listing),
            false => space::listing(&dir)?,
        };
        read(&listing).map(|found| (listing, found))
    })();
    let ends = Vec::from_iter(pauses.into_iter().map(Pause::end));
    ends.into_iter().collect::<Result<(), _>>()?;
    Ok(found?)
}
