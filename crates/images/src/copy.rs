//! Copies the files of an image with cp(1). Large files are copied in parallel.

use crate::tools;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, io, thread};

/// A smaller file is not worth a process.
const LARGE_BYTES: u64 = 2 << 20;
const MAX_WORKERS: usize = 4;

/// `to` must not exist.
pub(crate) fn tree(from: &Path, to: &Path) -> io::Result<()> {
    let (large, next) = (large_files(from)?, AtomicUsize::new(0));
    let work = || {
        while let Some((_, name)) = large.get(next.fetch_add(1, Ordering::Relaxed)) {
            to.join(name).parent().map(fs::create_dir_all).transpose()?;
            cp(&from.join(name), &to.join(name))?;
        }
        io::Result::Ok(())
    };
    thread::scope(|scope| {
        let count = thread::available_parallelism()?.get().min(MAX_WORKERS);
        let workers = Vec::from_iter((0..count).map(|_| thread::Builder::new().spawn_scoped(scope, work)));
        workers
            .into_iter()
            .try_for_each(|it| it?.join().map_err(|_| io::Error::other("a copy has panicked"))?)
    })?;
    // This skips those files, and gives their directories the right attributes.
    cp(from, to)
}

fn cp(from: &Path, to: &Path) -> io::Result<()> {
    tools::run(
        Command::new("cp")
            .args(["--archive", "--reflink=auto", "--update", "--no-target-directory"])
            .args([from, to]),
    )
}

/// Those with one name, and their sizes. The largest is the first.
fn large_files(top: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let (mut found, mut directories) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(top.join(&directory))? {
            let entry = entry?;
            let (about, name) = (entry.metadata()?, directory.join(entry.file_name()));
            if about.is_dir() {
                directories.push(name);
            } else if about.is_file() && about.nlink() == 1 && about.len() >= LARGE_BYTES {
                found.push((about.len(), name));
            }
        }
    }
    found.sort_by(|a, b| b.cmp(a));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_the_content_the_links_and_the_attributes() {
        let work = std::env::temp_dir().join(format!("dunlin-copy-{}", std::process::id()));
        let sh = |place: &str, script: &str| {
            let output = Command::new("sh")
                .args(["-ec", script])
                .current_dir(work.join(place))
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        fs::create_dir_all(work.join("from/a/b")).unwrap();
        sh("from", "for it in one a/two a/b/three; do head -c 3000000 /dev/urandom >$it; done; ln one a/same; ln -s /usr link
            echo x >a/b/small; chown -R 7:8 .; chmod 4711 a/two; chmod 2750 a; chmod 1777 . a/b; touch -d @5 . a a/b a/two");
        tree(&work.join("from"), &work.join("to")).unwrap();
        let list = "find -printf '%p %M %U %G %n %T@ %l\n' -type f -exec md5sum {} + | sort";
        assert_eq!(sh("to", list), sh("from", list));
        fs::remove_dir_all(work).unwrap();
    }
}
