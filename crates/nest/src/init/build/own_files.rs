//! Gives the nest a root file system of its own, for labs whose nodes must not see each other's files.
//!
//! The root is an overlay over the machine's file systems. So every node starts with the same files. What its programs
//! write goes to the node's disk, or else to memory. Directories that the nodes share are bind mounts.
//! A test can add a second disk, without an overlay. See the kernel's documentation of overlayfs, and pivot_root(2).

use super::{Layers, StepError, step};
use dunlin_proto::containers::CONTAINERS;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use rustix::fs::Mode;
use rustix::mount::{MountFlags, UnmountFlags};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Trees that the kernel provides. They are the same for every node, so they are bound instead of copied.
const KERNEL_TREES: [&str; 2] = ["/dev", "/sys"];

/// In the state directory, this may be a link to a block device with ext4. It is mounted under this name in the root directory.
const DISK: &str = "disk";

/// In the state directory, this may be a link to a directory. That keeps what programs write for the next nest.
const LAYERS: &str = "layers";

/// Gives this mount namespace a new root. The directories in `shared` stay the machine's.
/// No mount of the namespace may propagate to the machine.
/// Later mounts of the machine arrive only below the shared directories.
pub fn enter(state_dir: &Path, shared: &[PathBuf]) -> Result<Layers, StepError> {
    let (scratch, disk) = (&scratch(state_dir)?, &state_dir.join(DISK));
    let mounts = step("reading mountinfo", std::fs::read_to_string("/proc/self/mountinfo"))?;
    let memory = MountFlags::NOSUID | MountFlags::NODEV;
    let mounted = rustix::mount::mount("tmpfs", scratch, "tmpfs", memory, c"mode=0700");
    step(&format!("mounting tmpfs on {}", scratch.display()), mounted)?;
    let root = scratch.join("root");
    step("making the root directory", std::fs::create_dir(&root))?;
    let lasting = state_dir.join(LAYERS);
    let layers = if lasting.is_symlink() { &lasting } else { scratch };
    let mut uppers = Layers::new();
    for mount in machine_mounts(&mounts) {
        // The next nest finds a layer by its mount point, whatever else the machine has mounted by then.
        let names = mount.target.iter().skip(1);
        let layer = names.fold(layers.clone(), |layer, name| layer.join("below").join(name));
        let upper = lay_over(&mount, &layer, &below(&root, &mount.target))?;
        uppers.extend(upper.map(|upper| (mount.target, upper)));
    }
    // The directory of a container is an upper layer itself, which cannot lie in an overlay.
    let (containers, target) = (layers.join("containers"), below(&root, Path::new(CONTAINERS)));
    let made = std::fs::create_dir_all(&containers).and_then(|()| std::fs::create_dir_all(&target));
    let bound = made.and_then(|()| Ok(rustix::mount::mount_bind(&containers, &target)?));
    step(&format!("binding {CONTAINERS}"), bound)?;
    for path in KERNEL_TREES
        .iter()
        .map(Path::new)
        .chain(shared.iter().map(PathBuf::as_path))
    {
        let target = below(&root, path);
        let made = std::fs::create_dir_all(&target);
        let bound = made.and_then(|()| Ok(rustix::mount::mount_bind_recursive(path, &target)?));
        step(&format!("binding {}", path.display()), bound)?;
    }
    if disk.metadata().is_ok_and(|it| it.file_type().is_block_device()) {
        let (target, flags) = (root.join(DISK), MountFlags::empty());
        let made = std::fs::create_dir_all(&target);
        let mounted = made.and_then(|()| Ok(rustix::mount::mount(disk, &target, "ext4", flags, c"")?));
        step(&format!("mounting {}", disk.display()), mounted)?;
    }
    // `pivot_root(".", ".")` puts the old root over the new one at the same place. Unmounting "." then removes the old
    // root. See pivot_root(2).
    let pivot = || -> io::Result<()> {
        std::env::set_current_dir(&root)?;
        rustix::process::pivot_root(".", ".")?;
        rustix::mount::unmount(".", UnmountFlags::DETACH)?;
        std::env::set_current_dir("/")
    };
    step("entering the new root", pivot()).map(|()| uppers)
}

/// A mount of the machine that the nest gets a copy of.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    target: PathBuf,
    kind: String,
}

/// The mounts to copy, parents first. Each holds files of the machine, and each mount point occurs once.
fn machine_mounts(mountinfo: &str) -> Vec<Mount> {
    let mut found: Vec<Mount> = Vec::new();
    for MountInfo {
        top: source,
        point: target,
        kind,
        ..
    } in mounts::parse(mountinfo.as_bytes())
    {
        // Skip bind mounts of a subdirectory: they show files that the overlay of their file system already has.
        let is_whole = source == Path::new("/") || target == Path::new("/");
        let of_kernel = KERNEL_TREES.iter().any(|tree| target.starts_with(tree)) || target.starts_with("/proc");
        let no_files = matches!(
            &kind[..],
            "nsfs" | "autofs" | "proc" | "sysfs" | "cgroup" | "cgroup2" | "bpf"
        );
        if (is_whole || target == Path::new("/"))
            && !of_kernel
            && !no_files
            && !found.iter().any(|mount| mount.target == target)
        {
            found.push(Mount { target, kind });
        }
    }
    found.sort_by(|a, b| a.target.cmp(&b.target));
    found
}

/// Mounts a copy at `target`: an overlay, or an empty tmpfs if the original is a tmpfs. Returns the upper directory.
fn lay_over(mount: &Mount, layer: &Path, target: &Path) -> Result<Option<File>, StepError> {
    if !target.is_dir() {
        // A file is mounted here, or the directory lies in a tmpfs whose copy is empty.
        return Ok(None);
    }
    let what = format!("copying {}", mount.target.display());
    if mount.kind == "tmpfs" {
        let mode = std::fs::metadata(&mount.target).map_or(0o755, |meta| meta.permissions().mode() & 0o7777);
        let data = CString::new(format!("mode={mode:o}")).expect("no NUL in a number");
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        let mounted = rustix::mount::mount("tmpfs", target, "tmpfs", flags, data.as_c_str());
        return step(&what, mounted).map(|()| None);
    }
    let [upper, work] = ["upper", "work"].map(|part| layer.join(part));
    let is_new = !work.exists();
    let make = |path: &Path| -> io::Result<()> {
        std::fs::create_dir_all(path)?;
        Ok(())
    };
    step(&what, make(&upper).and_then(|()| make(&work)))?;
    // The root of an overlay has the permissions and the owner of its upper directory.
    let copy_owner = |meta: std::fs::Metadata| {
        std::fs::set_permissions(&upper, meta.permissions())?;
        std::os::unix::fs::chown(
            &upper,
            Some(std::os::unix::fs::MetadataExt::uid(&meta)),
            Some(std::os::unix::fs::MetadataExt::gid(&meta)),
        )
    };
    if is_new {
        step(&what, std::fs::metadata(&mount.target).and_then(copy_owner))?;
    }
    // Without xino, the files of each layer have a device number of their own, unlike those of any disk.
    // With an index, the kernel refuses a layer while the mounts of the last nest are still ending.
    // A volume renames its directories, also those that the machine has brought.
    let mut data = b"xino=on,index=off,redirect_dir=on".to_vec();
    for (option, path) in [
        (",lowerdir=", &mount.target),
        (",upperdir=", &upper),
        (",workdir=", &work),
    ] {
        data.extend(option.as_bytes());
        // A colon separates lower directories and a comma separates options, so both are escaped.
        data.extend(path.as_os_str().as_bytes().iter().flat_map(|byte| match byte {
            b':' | b',' | b'\\' => vec![b'\\', *byte],
            _ => vec![*byte],
        }));
    }
    let data = step(&what, CString::new(data))?;
    let mounted = rustix::mount::mount("overlay", target, "overlay", MountFlags::empty(), data.as_c_str());
    step(&what, mounted)?;
    step(&what, File::open(upper)).map(Some)
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Creates the directory for [`enter`] to mount over. An existing one is used again.
fn scratch(state_dir: &Path) -> Result<PathBuf, StepError> {
    let path = state_dir.join("files");
    let made = match rustix::fs::mkdir(&path, Mode::RWXU) {
        Err(rustix::io::Errno::EXIST) => Ok(()),
        made => made,
    };
    step(&format!("making {}", path.display()), made).map(|()| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_file_systems_of_the_machine_are_copied() {
        let mountinfo = "20 1 254:0 / / rw - ext4 /dev/vda rw\n\
                         21 20 0:5 / /proc rw - proc proc rw\n\
                         22 20 0:6 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n\
                         23 20 0:7 / /run rw - tmpfs tmpfs rw\n\
                         24 23 0:4 net:[1] /run/netns/n1 rw - nsfs nsfs rw\n\
                         27 20 254:0 /srv/x /srv/y rw - ext4 /dev/vda rw\n\
                         25 20 254:1 / /srv/my\\040files rw shared:1 - xfs /dev/vdb rw\n\
                         26 20 254:1 / /srv/my\\040files rw shared:1 - xfs /dev/vdb rw\n";
        let found = machine_mounts(mountinfo);
        let found: Vec<_> = found
            .iter()
            .map(|m| (m.target.to_str().unwrap(), &m.kind[..]))
            .collect();
        assert_eq!(found, [("/", "ext4"), ("/run", "tmpfs"), ("/srv/my files", "xfs")]);
    }
}
