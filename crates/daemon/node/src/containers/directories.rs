//! Decides what each `--volume` of a new container is: a volume, a named volume, or a read-only bind of a node's files.

use super::{Containers, failed};
use dunlin_cluster::register::overlapping;
use dunlin_images::bundle;
use dunlin_peers::failure::invalid;
use dunlin_process::files::{KERNEL_TREES, proc_fd};
use dunlin_proto::containers::{CONTAINERS, Container, NAMED_VOLUMES};
use dunlin_proto::control::{Failure, RunSpec};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The machine needs what is below these, and a volume would leave with its container.
const MACHINES_OWN: [&str; 3] = ["/etc", "/usr", "/home"];

/// What a path leads to in the nest.
struct Found {
    /// Without links.
    path: PathBuf,
    /// Opened with O_PATH.
    file: File,
    kind: fs::FileType,
}

impl Containers {
    /// Takes the read-only mounts that are no volumes out of the volumes of a run, and makes its missing named volumes.
    /// After a refusal, nothing was made.
    pub fn prepare_directories(&self, spec: &mut RunSpec) -> Result<(), Failure> {
        let new_named = self.sort_directories(spec)?;
        let Some(Container::New { image, .. }) = &spec.container else {
            return Ok(());
        };
        for (point, path) in new_named {
            let (store, image) = self.image(image).map_err(failed)?;
            let place = self.nests_root().join(path.trim_start_matches('/'));
            bundle::make_named_volume((&store, &image), &spec.options, &point, &place).map_err(failed)?;
        }
        Ok(())
    }

    /// The part of that which makes nothing. Returns the mount point and the path of each missing named volume.
    pub fn sort_directories(&self, spec: &mut RunSpec) -> Result<Vec<(String, String)>, Failure> {
        let mut new_named = Vec::new();
        let Some(Container::New { points, .. }) = &mut spec.container else {
            return Ok(new_named);
        };
        let asked = std::mem::take(points)
            .into_iter()
            .zip(std::mem::take(&mut spec.volumes));
        for (point, path) in asked {
            if self.overlaps_volume(&path) {
                // It is that volume, or its definition fails.
            } else if Path::new(&path).parent() == Some(Path::new(NAMED_VOLUMES)) {
                new_named.push((point.clone(), path.clone()));
            } else if !spec.options.read_only.contains(&point) {
                self.check_adoption(&path, spec.options.adopts)?;
            } else if !self.overlaps_volume(&self.find_bindable(&path)?.to_string_lossy()) {
                spec.options.read_only.remove(&point);
                spec.options.binds.insert(point, path);
                continue;
            }
            points.push(point);
            spec.volumes.push(path);
        }
        Ok(new_named)
    }

    /// Fails if this node lacks what a container binds.
    pub fn check_binds(&self, spec: &RunSpec) -> Result<(), Failure> {
        let mut paths = spec.options.binds.values();
        paths.try_for_each(|path| self.find_bindable(path).map(drop))
    }

    fn overlaps_volume(&self, path: &str) -> bool {
        overlapping(self.tasks.peers.members.table().register.volumes.keys(), path).is_some()
    }

    fn find(&self, path: &str) -> io::Result<Found> {
        let how = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let open = || openat2(self.tasks.nest.root(), path, how, Mode::empty(), resolve);
        // A step to `..` fails with EAGAIN if anything on the machine is renamed or mounted just then.
        let mut attempts = std::iter::repeat_with(open).take(100);
        let settled = attempts.find(|result| !matches!(result, Err(rustix::io::Errno::AGAIN)));
        let file = File::from(settled.ok_or(rustix::io::Errno::AGAIN)??);
        Ok(Found {
            path: fs::read_link(proc_fd(&file))?,
            kind: file.metadata()?.file_type(),
            file,
        })
    }

    /// The path without links.
    fn find_bindable(&self, path: &str) -> Result<PathBuf, Failure> {
        let node = &self.tasks.config.name;
        let found = self.find(path).or_else(|error| {
            let hint = "a read-only mount must exist on the node that gets the command";
            invalid(format!("{path} on {node}: {error}"), hint)
        })?;
        if !found.kind.is_dir() && !found.kind.is_file() {
            let hint = "a socket, a named pipe or a device cannot follow a container";
            return invalid(format!("{path} is no directory and no regular file"), hint);
        }
        let overlaps = |other: &&str| found.path.starts_with(other) || Path::new(other).starts_with(&found.path);
        match KERNEL_TREES.into_iter().chain([CONTAINERS]).find(overlaps) {
            Some(other) => invalid(
                format!("{path} overlaps {other}, which cannot follow a container"),
                "name only the directories that it needs",
            ),
            None => Ok(found.path),
        }
    }

    /// Fails if a new volume would take files from the machine, unless the user `adopts` them.
    fn check_adoption(&self, path: &str, adopts: bool) -> Result<(), Failure> {
        // The definition of the volume makes a missing directory, and explains other failures.
        let Ok(found) = self.find(path) else {
            return Ok(());
        };
        if !found.kind.is_dir() {
            let hint = "add :ro to bind a single file, or name its directory";
            return invalid(format!("{path} is no directory, and cannot be a volume"), hint);
        }
        let is_machines = |top: &&str| Path::new(path).starts_with(top) || found.path.starts_with(top);
        if adopts || !MACHINES_OWN.iter().any(is_machines) || self.overlaps_volume(&found.path.to_string_lossy()) {
            return Ok(());
        }
        let has_content = match fs::read_dir(proc_fd(&found.file)) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        if !has_content {
            return Ok(());
        }
        let node = &self.tasks.config.name;
        invalid(
            format!("{path} has files of {node}, which would leave that machine with the container"),
            "add :ro if the container only reads them, or --adopt to make the directory a volume",
        )
    }
}
