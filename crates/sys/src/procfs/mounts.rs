//! Parses `mountinfo`. See proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// Its number.
    pub id: u64,
    /// The number of the mount that it lies on.
    pub parent: u64,
    /// The device number of its file system.
    pub device: u64,
    /// What it shows of that.
    pub top: PathBuf,
    /// Its mount point.
    pub point: PathBuf,
    /// Its own options, such as `ro,nosuid`.
    pub flags: String,
    /// The type of its file system.
    pub kind: String,
    /// The options of that.
    pub options: String,
}

/// Leaves out the lines that are not understood.
pub fn parse(mountinfo: &[u8]) -> impl Iterator<Item = MountInfo> {
    mountinfo.split(|byte| *byte == b'\n').filter_map(|line| {
        let [id, parent, device, top, point, flags, .., b"-", kind, _, options] =
            Vec::from_iter(line.split(|byte| *byte == b' '))[..]
        else {
            return None;
        };
        let text = |field| String::from_utf8_lossy(field).into_owned();
        let (major, minor) = std::str::from_utf8(device).ok()?.split_once(':')?;
        Some(MountInfo {
            id: text(id).parse().ok()?,
            parent: text(parent).parse().ok()?,
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            top: unescape(top),
            point: unescape(point),
            flags: text(flags),
            kind: text(kind),
            options: text(options),
        })
    })
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        path.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8).ok());
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}
