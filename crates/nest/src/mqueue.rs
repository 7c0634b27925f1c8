//! What init and the daemon agree on about POSIX message queues (docs/design/ipc.md).

use std::ffi::CStr;
use std::os::unix::ffi::OsStrExt;

/// The name of every stand-in for a queue of another node.
pub const STAND_IN_NAME: &CStr = c"dunlin-stand-in";
/// The kind of the record of a stand-in. While init keeps none, it does not look at descriptors.
pub const STAND_IN_KIND: &str = "queue-stand-in";

/// Whether a descriptor of a task has the name of a stand-in. This asks no file system.
pub(crate) fn may_be_stand_in(tid: u32, number: i32) -> bool {
    let Ok(link) = std::fs::read_link(format!("/proc/{tid}/fd/{number}")) else {
        return false;
    };
    link.file_name()
        .is_some_and(|name| name.as_bytes().starts_with(STAND_IN_NAME.to_bytes()))
}
