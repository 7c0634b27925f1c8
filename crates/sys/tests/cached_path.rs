//! A cached path is found while others change their mounts.

use dunlin_sys::cached_path;
use dunlin_sys::namespace::detached_mount;
use rustix::fs::{OFlags, ResolveFlags, mkdirat};
use std::path::Path;

#[test]
fn mounts_elsewhere_hide_no_cached_path() {
    let top = detached_mount("tmpfs").unwrap();
    mkdirat(&top, "a", 0o700.into()).unwrap();
    let mounting = std::thread::spawn(|| (0..2000).for_each(|_| drop(detached_mount("tmpfs").unwrap())));
    loop {
        cached_path::open(&top, Path::new("a"), OFlags::empty(), ResolveFlags::IN_ROOT).unwrap();
        if mounting.is_finished() {
            break mounting.join().unwrap();
        }
    }
}
