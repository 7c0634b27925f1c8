//! What a container makes of its [further options](dunlin_proto::containers::ContainerOptions).

use super::Bundle;
use crate::confinement::CAPABILITIES;
use crate::store::Store;
use crate::{copy, users};
use dunlin_proto::problem::Problem;
use std::fs::{self, File};
use std::io;
use std::path::Path;

/// The directory beside its root that has its copied files.
const COPIES: &str = "copies";
const RLIMIT_NOFILE: u32 = 7;
/// podman's limit. A shell's 1,024 would fail a server under load.
const OPEN_FILES: u64 = 1 << 20;

impl Bundle {
    /// Changes the resource limits of its caller, which are in the order of their numbers, to those of the container.
    pub fn set_limits(&self, limits: &mut [(u64, u64)]) {
        let usual = [(RLIMIT_NOFILE, OPEN_FILES, OPEN_FILES)];
        for &(number, soft, hard) in usual.iter().chain(&self.options.ulimits) {
            if let Some(limit) = limits.get_mut(number as usize) {
                *limit = (soft, hard);
            }
        }
    }

    /// The image that the next start of its service needs for its copied files.
    pub fn image_of_copies(&self) -> Option<&str> {
        Some(&self.service.as_ref()?.options.kept.copies.as_ref()?.image)
    }

    pub(super) fn capabilities(&self) -> Vec<&str> {
        match &self.options.capabilities {
            Some(chosen) => chosen.iter().map(String::as_str).collect(),
            None => CAPABILITIES.into(),
        }
    }

    pub(super) fn add_groups(&mut self, root: &File) -> io::Result<()> {
        for group in &self.options.groups {
            let found = users::resolve(root, &format!("0:{group}"))?;
            self.process.user.groups.push(found.gid);
        }
        Ok(())
    }

    /// Puts the copied files into the container's `directory`, so that they move with it.
    pub(super) fn take_copies(&self, store: &Store, directory: &Path) -> io::Result<()> {
        let Some(copies) = &self.options.copies else {
            return Ok(());
        };
        let missing = || {
            Problem::new(
                "the image with its copied files was removed",
                "start it anew with --replace",
            )
        };
        let image = store.with_id(&copies.image)?.ok_or_else(missing)?;
        let place = directory.join(COPIES);
        fs::create_dir(&place)?;
        copy::content(&store.root(&image)?, &File::open(place)?)
    }

    /// The mount point, the source and the options of each copied file.
    pub(super) fn mounts_of_copies(&self) -> impl Iterator<Item = (String, String, String)> {
        let points = self.options.copies.iter().flat_map(|copies| &copies.points);
        points.enumerate().map(|(index, point)| {
            let source = format!("{}/{COPIES}/{index}", self.id.directory());
            (point.clone(), source, "bind,nodev,ro".into())
        })
    }
}
