//! Finds processes that use the files of a volume past its server. They would go on with the old copy.

use super::tree::Inventory;
use crate::daemon::Daemon;
use crate::server::Server;
use dunlin_files::local::{Inode, unless_stalled};
use dunlin_files::wire::ROOT;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::fs::{self, AtFlags, CWD, Mode, StatxFlags};
use std::collections::HashSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

/// Fails for any use by a program, which is then older than the volume, and for a writer outside the nest. `root` serves this
/// node's file root.
pub(super) fn check(inventory: &Inventory, root: &Server, daemon: &Daemon) -> io::Result<()> {
    let busy = |why: String| Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
    let files: Arc<HashSet<Inode>> = Arc::new(inventory.files.keys().copied().collect());
    let top = inventory.names.values().next().copied();
    if root
        .table
        .all_nodes()
        .iter()
        .map(|it| it.1.key.inode())
        .any(|it| Some(it) != top && files.contains(&it))
    {
        return busy("a program on another node has used its files since before it was a volume".into());
    }
    let nest = fs::readlinkat(&root.table.any_node(ROOT)?.file, "proc/1/ns/pid", Vec::new())?;
    for process in procfs::pids()?.filter(|it| ![std::process::id() as i32, daemon.pid()].contains(it)) {
        let (thread, numbers) = procfs::descriptor_numbers(process);
        let (dir, files) = (ProcDir::process(thread), files.clone());
        let is_program = dir
            .link("ns/pid")
            .is_ok_and(|it| it.as_os_str().as_bytes() == nest.as_bytes());
        let counts = move |link: &PathBuf| {
            let stat = fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
            // The link has the access mode of the description.
            let writes = || fs::lstat(link).is_ok_and(|it| Mode::from_raw_mode(it.st_mode).contains(Mode::WUSR));
            stat.is_ok_and(|it| files.contains(&Inode::of(&it))) && (is_program || writes())
        };
        let open = numbers.iter().map(|number| dir.path(&format!("fd/{number}")));
        // A surrogate keeps the working directory of its process, and never uses it.
        let cwd = (is_program && !dunlin_sys::surrogate::is_one(thread)).then(|| dir.path("cwd"));
        let found = open.chain(cwd).find(&counts).or_else(|| {
            // A thread of the kernel has no program.
            let mapped = dir.link("exe").ok().map(|_| dir.path("map_files"))?;
            unless_stalled(thread, move || {
                std::fs::read_dir(mapped)
                    .ok()?
                    .flatten()
                    .map(|it| it.path())
                    .find(counts)
            })?
        });
        if let Some(file) = found.and_then(|link| std::fs::read_link(link).ok()) {
            let name = dir.text("comm").unwrap_or_default();
            let (name, file) = (name.trim_end(), file.display());
            return busy(format!("{name} (PID {process} on the machine) uses {file} directly"));
        }
    }
    Ok(())
}
