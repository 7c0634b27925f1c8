//! What init and the daemon agree on about the calls that open or map shared memory.

/// The directory of shm_open(3) and sem_open(3).
pub const DIRECTORY: &str = "/dev/shm/";
/// The longest path of a file there, with its NUL.
pub const MAX_PATH_BYTES: usize = DIRECTORY.len() + 256;

/// The extended attribute of that directory in a nest that is made for the shm service.
pub const IS_STORE: &str = "trusted.dunlin.store";

/// While init keeps a record of this kind, it passes all these calls to the daemon. Otherwise it passes only those for
/// memory that this node does not have.
pub const FORWARDING: &str = "shm-forwarding";

/// The file's name, if `path` is directly in [`DIRECTORY`]. The path ends at its first NUL.
pub fn name_in(path: &[u8]) -> Option<&[u8]> {
    let end = path.iter().position(|byte| *byte == 0)?;
    path[..end]
        .strip_prefix(DIRECTORY.as_bytes())
        .filter(|name| is_name(name))
}

/// Whether this is one component of a path, which names a file.
pub fn is_name(name: &[u8]) -> bool {
    !name.contains(&b'/') && !matches!(name, b"" | b"." | b"..")
}

/// Whether Python's `multiprocessing` has drawn this name of a semaphore at random, from 37 to the power of 8. It does that
/// for each lock, so other nodes are not asked before such a name is made.
pub fn is_random(name: &[u8]) -> bool {
    name.strip_prefix(b"sem.mp-").is_some_and(|drawn| drawn.len() == 8)
}

/// Reads the path that a task has at an address. This waits if its page is on another node. Empty if it cannot be read.
pub fn read_path(tid: i32, address: u64) -> Vec<u8> {
    use dunlin_sys::vmcopy::{Span, gather};
    let mut path = vec![0; MAX_PATH_BYTES];
    // The page after the path may not be mapped.
    let first = MAX_PATH_BYTES.min(4096 - address as usize % 4096);
    let rest = Span {
        address: address.wrapping_add(first as u64),
        len: MAX_PATH_BYTES - first,
    };
    let read = gather(tid, &[Span { address, len: first }, rest], &mut path);
    path.truncate(read.unwrap_or(0));
    path
}
