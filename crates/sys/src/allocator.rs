//! Limits the memory that glibc's allocator keeps.
//!
//! Each thread allocates from one of several arenas, by default up to eight for each CPU. An arena does not give free
//! memory in its middle back to the kernel by itself.

/// Sets how many arenas are made at most from now on.
pub fn limit_arenas(most: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes two numbers and changes how later allocations are made.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, most);
    }
    #[cfg(not(target_env = "gnu"))]
    let _ = most;
}

/// Takes blocks of up to `largest` bytes from the arenas, and has each keep `kept` free bytes. A block that is mapped anew
/// costs a fault for each page.
pub fn reuse_blocks(largest: i32, kept: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes two numbers and changes how later allocations are made.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, largest);
        libc::mallopt(libc::M_TRIM_THRESHOLD, kept);
    }
    #[cfg(not(target_env = "gnu"))]
    let _ = (largest, kept);
}

/// Gives free memory back to the kernel. This takes milliseconds for each 100 MiB, and allocations wait meanwhile.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim takes the arenas' locks and touches no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
