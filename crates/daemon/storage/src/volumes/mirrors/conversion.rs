//! Makes the file system of a mirror, and copies files between that and a directory. The tools are those of each Debian.

use super::store::Store;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::holders;
use dunlin_sys::procfs::{self, ProcDir};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};

/// A daemon's own `PATH` may lack mke2fs(8).
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// How many characters of a tool's complaint a message has.
const MOST_TOLD: usize = 300;

/// Runs a script of the shell, and returns its output.
fn run(script: &str, arguments: &[String]) -> io::Result<String> {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-ec", script, "sh"])
        .args(arguments)
        .env_clear()
        .env("PATH", PATH);
    let output = dunlin_sys::stall::apart([], |[]| {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        dunlin_sys::spawn::with_stdio_alone(&mut command).output()
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into());
    }
    let said = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    let first = said.lines().next().unwrap_or("a tool has failed");
    Err(io::Error::other(String::from_iter(first.chars().take(MOST_TOLD))))
}

/// A path by which a tool finds a directory that is in another mount namespace, or in none.
fn path_of(directory: &OwnedFd) -> String {
    format!("/proc/{}/fd/{}/.", std::process::id(), directory.as_raw_fd())
}

/// Makes an empty ext4 in a new image. Its `f_fsid` is the id.
pub(super) fn format(store: &Store, id: VolumeId) -> io::Result<()> {
    // The image reads as zeros, and a discard would free its reserved blocks. The inodes have room for the volume's state.
    let script = "mke2fs -q -F -t ext4 -b 4096 -I 256 -i 16384 -m 0 -U $2 -E nodiscard,lazy_itable_init,lazy_journal_init \"$1\"";
    let digits = format!("{:016x}", id.0.swap_bytes());
    let uuid = format!(
        "{}-{}-{}-0000-000000000000",
        &digits[..8],
        &digits[8..12],
        &digits[12..]
    );
    run(script, &[store.image_path().display().to_string(), uuid]).map(drop)
}

/// The bytes that the files in a directory take.
pub(super) fn measure(directory: &OwnedFd) -> io::Result<u64> {
    let said = run("du -sx -B1 \"$1\"", &[path_of(directory)])?;
    let digits = said.split_whitespace().next().unwrap_or_default();
    digits.parse().map_err(io::Error::other)
}

/// Copies the content and the properties of a directory, syncs the copy, and compares it with the original.
pub(super) fn copy(from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
    let paths = [from, to].map(path_of);
    run("cp -ax --preserve=xattr \"$1\" \"$2\"", &paths)?;
    rustix::fs::syncfs(File::open(&paths[1])?)?;
    // The first tar must not fail unnoticed, and the shell tells only of the last command.
    let compare = "{ tar -C \"$1\" -cS --warning=no-file-ignored . || echo unread; } | tar -C \"$2\" -d
        [ \"$(cd \"$1\"; find . -path ./lost+found -prune -o -print | wc -l)\" = \"$(cd \"$2\"; find . -path ./lost+found -prune -o -print | wc -l)\" ]";
    let compared = run(compare, &paths);
    compared
        .map(drop)
        .map_err(|error| io::Error::other(format!("the copy differs from the original: {error}")))
}

/// Removes all that is in a directory.
pub(super) fn empty(directory: &OwnedFd) -> io::Result<()> {
    let path = path_of(directory);
    run("find \"$1\" -xdev -mindepth 1 -delete", std::slice::from_ref(&path))?;
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

/// Fails if a process of this machine has a file below a directory, or works in a subdirectory. It would go on with the original.
pub(super) fn check_unused(path: &Path, directory: &OwnedFd) -> io::Result<()> {
    let top = rustix::fs::fstat(directory)?;
    let is_below = |link: &Path| {
        let is_named = std::fs::read_link(link).is_ok_and(|named| named.starts_with(path) && named != path);
        is_named && holders::identify(link).is_some_and(|(device, _)| device == top.st_dev)
    };
    for process in procfs::pids()? {
        let own = ["cwd", "root", "exe"].map(|name| ProcDir::process(process).path(name));
        let mut links = own
            .into_iter()
            .chain(holders::descriptors(process).map(|open| open.link()));
        if links.any(|link| is_below(&link)) {
            let name = ProcDir::process(process).text("comm").unwrap_or_default();
            return Err(io::Error::other(format!(
                "{} (PID {process} on the machine) uses it",
                name.trim_end()
            )));
        }
    }
    Ok(())
}
