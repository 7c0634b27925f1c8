//! The limit of open descriptors (RLIMIT_NOFILE) of this process. A daemon needs some for every process that moves, and
//! init needs one for every surrogate.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit as far as the kernel permits: with CAP_SYS_RESOURCE to `fs.nr_open`, else to the hard limit.
pub fn raise_limit() {
    let most = std::fs::read_to_string("/proc/sys/fs/nr_open");
    let most = most.ok().and_then(|text| text.trim().parse::<u64>().ok());
    let hard = getrlimit(Resource::Nofile).maximum;
    let raise = |to: Option<u64>| {
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: to,
                maximum: to,
            },
        )
    };
    let _ = raise(most.max(hard).filter(|_| most.is_some())).or_else(|_| raise(hard));
}

/// Grows the descriptor table ahead. In a process with several threads, each doubling waits for a grace
/// period of RCU, and so do all threads that need a descriptor. A child's table is only as large as its descriptors need.
pub fn grow_table() {
    /// Each takes 8 bytes of the kernel's memory.
    const SLOTS: u64 = 32_768;
    let slots = getrlimit(Resource::Nofile).current.map_or(SLOTS, |it| it.min(SLOTS));
    if let Ok(any) = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC) {
        let _ = rustix::io::fcntl_dupfd_cloexec(&any, slots as i32 - 1);
    }
}

/// How many more descriptors this process can open.
pub fn left() -> usize {
    // Since Linux 6.2, the size of this directory is the number of descriptors.
    let open = std::fs::metadata("/proc/self/fd").map_or(0, |meta| meta.len() as usize);
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX).saturating_sub(open)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_table_stays_large() {
        super::grow_table();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let slots = crate::procfs::special::value(&status, "FDSize:").unwrap();
        assert!(slots.parse::<u32>().unwrap() >= 1024, "{slots}");
    }
}
