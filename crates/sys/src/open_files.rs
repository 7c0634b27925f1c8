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

/// How many more descriptors this process can open.
pub fn left() -> usize {
    // Since Linux 6.2, the size of this directory is the number of descriptors.
    let open = std::fs::metadata("/proc/self/fd").map_or(0, |meta| meta.len() as usize);
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX).saturating_sub(open)
}
