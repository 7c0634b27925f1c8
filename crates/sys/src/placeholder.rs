//! Labels a file as a placeholder for a file of another node.
//!
//! The label is a trusted extended attribute, which only CAP_SYS_ADMIN can see or change. See xattr(7). All functions take
//! descriptors with O_PATH, too: opening a placeholder has effects.

use rustix::fs::{XattrFlags, getxattr, lgetxattr, removexattr, setxattr};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

const ATTRIBUTE: &str = "trusted.dunlin.placeholder";

/// What it means if a placeholder has no name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Nothing: dunlin is making or removing it.
    Void = 0,
    /// A program has removed the name.
    Valid = 1,
}

/// Makes a file a placeholder, or changes its state.
pub fn set(file: &impl AsRawFd, state: State) -> io::Result<()> {
    Ok(setxattr(link(file), ATTRIBUTE, &[state as u8], XattrFlags::empty())?)
}

/// Makes an ordinary file of a placeholder.
pub fn clear(file: &impl AsRawFd) -> io::Result<()> {
    Ok(removexattr(link(file), ATTRIBUTE)?)
}

/// The state of a placeholder. `None` for other files.
pub fn state(file: &impl AsRawFd) -> Option<State> {
    let mut value = [0];
    getxattr(link(file), ATTRIBUTE, &mut value[..]).ok()?;
    Some(if value == [State::Valid as u8] {
        State::Valid
    } else {
        State::Void
    })
}

/// Whether a file is a placeholder.
pub fn is(file: &impl AsRawFd) -> bool {
    state(file).is_some()
}

/// Whether a placeholder has this path. A symbolic link is not followed.
pub fn is_at(path: &Path) -> bool {
    lgetxattr(path, ATTRIBUTE, &mut [0u8; 0][..]).is_ok()
}

fn link(file: &impl AsRawFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
