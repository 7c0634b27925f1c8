//! Finds out how much memory running processes have, and how much of it they use.
//!
//! The kernel marks a page as referenced when it is read or written. The marks are cleared, and counted a moment later;
//! see proc_pid_clear_refs(5). The processes are not stopped for that.

use dunlin_sys::procfs::{ProcDir, maps, sizes};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// How long the processes are watched.
pub const WATCHED_FOR: Duration = Duration::from_millis(50);
/// What a process that has run is taken to have used, at least. Clearing the marks does not flush the TLB, so the hottest
/// pages may get no new ones.
pub const LEAST_PAGES: u64 = 16;

/// The anonymous memory of processes, in bytes.
pub fn private_bytes(processes: &[ProcDir]) -> u64 {
    let of = |process: &ProcDir| -> u64 {
        let status = text(process, "status");
        sizes(&status, "RssAnon:").chain(sizes(&status, "VmSwap:")).sum()
    };
    processes.iter().map(of).sum()
}

/// The content of the nameless shared memory that processes have mapped, in bytes. Each page counts once, also if no
/// living process has touched it.
pub fn shared_bytes(processes: &[ProcDir]) -> u64 {
    const NAMES: [&[u8]; 4] = [b"/dev/zero", b"/memfd:", b"/SYSV", b"[anon_shmem:"];
    let mut all = BTreeMap::new();
    for process in processes {
        let mappings = maps::parse(&process.bytes("maps").unwrap_or_default()).unwrap_or_default();
        for it in mappings
            .iter()
            .filter(|it| it.shared && NAMES.iter().any(|name| it.name.starts_with(name)))
        {
            let file = process.path(&format!("map_files/{:x}-{:x}", it.start, it.end));
            let bytes = || file.metadata().map_or(0, |found| found.blocks().saturating_mul(512));
            all.entry((it.device, it.inode)).or_insert_with(bytes);
        }
    }
    all.into_values().fold(0, u64::saturating_add)
}

/// Whether one of the processes runs within this time. This touches no page table, and returns at the first sign.
pub fn runs_within(processes: &[ProcDir], patience: Duration) -> bool {
    let times = || Vec::from_iter(processes.iter().map(cpu_time));
    let (before, began) = (times(), Instant::now());
    while !processes.iter().any(is_runnable) && times() == before {
        if began.elapsed() >= patience {
            return false;
        }
        std::thread::sleep(WATCHED_FOR / 4);
    }
    true
}

/// How many anonymous pages processes read or write within [`WATCHED_FOR`]. A process that ends has none.
pub fn pages_used(processes: &[ProcDir]) -> u64 {
    /// Clears the marks of anonymous mappings.
    const ANONYMOUS: &str = "2";
    let begin = |process: &ProcDir| {
        // If this fails, old marks count too, and more is sent ahead.
        let _ = std::fs::write(process.path("clear_refs"), ANONYMOUS);
        cpu_time(process)
    };
    let before: Vec<u64> = processes.iter().map(begin).collect();
    std::thread::sleep(WATCHED_FOR);
    let used = |(process, before): (&ProcDir, u64)| match cpu_time(process) != before || is_runnable(process) {
        true => referenced_pages(&text(process, "smaps")).max(LEAST_PAGES),
        false => 0,
    };
    processes.iter().zip(before).map(used).sum()
}

/// The time that all threads have run, in nanoseconds.
fn cpu_time(process: &ProcDir) -> u64 {
    let ran = |schedstat: String| schedstat.split(' ').next()?.parse::<u64>().ok();
    of_threads(process, "schedstat").filter_map(ran).sum()
}

/// Whether a thread runs, or waits for a CPU.
fn is_runnable(process: &ProcDir) -> bool {
    of_threads(process, "stat").any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('R')))
}

fn of_threads(process: &ProcDir, name: &str) -> impl Iterator<Item = String> {
    let threads = process.threads().unwrap_or_default().into_iter();
    threads.map(move |tid| text(process, &format!("task/{tid}/{name}")))
}

/// The referenced pages of the mappings without a file, by the text of proc_pid_smaps(5).
fn referenced_pages(smaps: &str) -> u64 {
    let (mut is_anonymous, mut sum) = (false, 0);
    for line in smaps.lines() {
        let mut words = line.split_ascii_whitespace();
        if words.next().is_some_and(|first| !first.ends_with(':')) {
            is_anonymous = words.nth(3) == Some("0");
        } else if is_anonymous {
            sum += sizes(line, "Referenced:").sum::<u64>();
        }
    }
    sum / dunlin_sys::PAGE
}

fn text(process: &ProcDir, name: &str) -> String {
    String::from_utf8_lossy(&process.bytes(name).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_files_are_not_counted() {
        let smaps = "1000-9000 r-xp 00000000 fe:00 77    /usr/bin/a b\nReferenced:    32 kB\nVmFlags: rd ex\n\
                     9000-f000 rw-p 00000000 00:00 0     [heap]\nRss:    24 kB\nReferenced:    12 kB\n\
                     f000-1f000 rw-p 00000000 00:00 0 \nReferenced:    8 kB\n";
        assert_eq!(referenced_pages(smaps), 5);
    }
}
