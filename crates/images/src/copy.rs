//! Copies the files of an image with cp(1). Its parts are copied in parallel.

use crate::tools;
use dunlin_sys::procfs::ProcDir;
use std::cmp::Reverse;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, io, thread};

/// A file costs as much time as copying so many more bytes.
const ENTRY_WEIGHT: u64 = 32 << 10;
/// A lighter batch is not worth a process.
const BATCH_WEIGHT: u64 = 4 << 20;
const MAX_WORKERS: usize = 4;

/// Entries of one directory. No file in them has a second name.
#[derive(Default)]
struct Batch {
    weight: u64,
    directory: PathBuf,
    entries: Vec<PathBuf>,
}

/// `to` must not exist.
pub(crate) fn tree(from: &Path, to: &Path) -> io::Result<()> {
    dunlin_sys::stall::apart([], |[]| in_batches(from, to))
}

/// Copies the entries of an open directory into another one, which gets its attributes too.
pub(crate) fn content(from: &File, to: &File) -> io::Result<()> {
    let own = ProcDir::process(std::process::id() as i32);
    let paths = [from, to].map(|it| own.path(&format!("fd/{}/.", it.as_raw_fd())));
    dunlin_sys::stall::apart([], |[]| tools::run(cp().args(paths)))
}

fn in_batches(from: &Path, to: &Path) -> io::Result<()> {
    let (mut batches, next) = (Vec::new(), AtomicUsize::new(0));
    divide(from, to, &mut batches)?;
    batches.sort_by_key(|it| Reverse(it.weight));
    let work = || {
        while let Some(batch) = batches.get(next.fetch_add(1, Ordering::Relaxed)) {
            fs::create_dir_all(&batch.directory)?;
            tools::run(cp().args(&batch.entries).arg(&batch.directory))?;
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
    // This skips the files of the batches, and gives their directories the right attributes.
    tools::run(cp().args(["--update", "--no-target-directory"]).args([from, to]))
}

fn cp() -> Command {
    let mut command = Command::new("cp");
    command.env("LC_ALL", "C").args(["--archive", "--reflink=auto"]);
    command
}

/// Adds the batches below a directory. Returns its weight if it is to be an entry of a batch itself.
fn divide(from: &Path, to: &Path, batches: &mut Vec<Batch>) -> io::Result<Option<u64>> {
    const MAX_DEPTH: usize = 64;
    if from.iter().count() > MAX_DEPTH {
        return Ok(None);
    }
    let new = || Batch {
        directory: to.into(),
        ..Batch::default()
    };
    let (mut batch, mut is_whole) = (new(), true);
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let weight = match entry.metadata()? {
            about if about.is_dir() => divide(&entry.path(), &to.join(entry.file_name()), batches)?,
            about => (about.nlink() == 1).then_some(about.len()),
        };
        if let Some(weight) = weight {
            batch.weight += weight + ENTRY_WEIGHT;
            batch.entries.push(entry.path());
        }
        let is_full = batch.weight >= BATCH_WEIGHT;
        is_whole &= weight.is_some() && !is_full;
        batches.extend(is_full.then(|| std::mem::replace(&mut batch, new())));
    }
    if is_whole {
        return Ok(Some(batch.weight));
    }
    batches.extend(Some(batch).filter(|it| it.weight >= BATCH_WEIGHT / 2));
    Ok(None)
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
            for it in $(seq 50); do mkdir -p c/$it; ln -s /usr c/$it/link; ln -s none c/l$it; mkfifo c/$it/pipe; echo $it >c/$it/file; done; ln c/1/file c/50/same
            echo x >a/b/small; chown -R 7:8 .; chmod 4711 a/two; chmod 2750 a; chmod 1777 . a/b; touch -d @5 . a a/b a/two");
        tree(&work.join("from"), &work.join("to")).unwrap();
        let list = "find -printf '%p %M %U %G %n %T@ %l\n' -type f -exec md5sum {} + | sort";
        assert_eq!(sh("to", list), sh("from", list));
        fs::remove_dir_all(work).unwrap();
    }
}
