//! What a program does that no restore could take back.

use crate::checkpoints::files::{Access, written_outside};
use crate::source::Still;
use dunlin_checkpoint::capture::Source;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::file::is_listed_in_part;
use dunlin_process::error::CaptureError;
use dunlin_process::obstacle::{descriptor, obstacle, passing};
use dunlin_proto::control::{Leeway, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Table;
use dunlin_sys::procfs::ProcDir;
use rustix::net::{getsockname, sockopt};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;

/// Each part is a clause for people.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Exposure {
    /// How it acts outside its volumes.
    outside: Option<String>,
    /// How clients reach it.
    clients: Option<String>,
}

impl Exposure {
    /// Fails if no restore could continue the processes at all.
    pub(super) fn of(still: &Still<'_>) -> Result<Exposure, CaptureError> {
        let (mut obstacles, mut appended) = (Vec::new(), None);
        for source in still.sources() {
            obstacles.extend(unfinished_listing(source));
            for (file, access) in written_outside(&source.plan) {
                let path = file.as_path().display();
                if access == Access::Appends {
                    appended = Some(format!("it appends to {path}, which is outside its volumes"));
                } else {
                    let why = "it is open for writing, and only volumes, /tmp and /run are rolled back";
                    obstacles.push(obstacle(source.pid, "file", path, why, "keep the file in a --volume"));
                }
            }
        }
        if !obstacles.is_empty() {
            return Err(CaptureError::Obstacles(obstacles));
        }
        // A checkpoint also has each tmpfs of a container.
        let first = still.sources().next().filter(|first| first.plan.mounts.is_none());
        let directory = first.map(|first| &first.plan.image.traits.cwd);
        let directory = directory.filter(|it| !it.is_copied()).map(|it| it.as_path().display());
        let works = directory.map(|path| format!("it works in {path}, which is outside its volumes"));
        let clients = door_of(still.sources().map(|source| source.host));
        let talks = still
            .peer
            .filter(|_| clients.is_none())
            .map(|peer| format!("it talks with {peer}"));
        let outside = works.or(appended).or(talks);
        Ok(Exposure { outside, clients })
    }

    /// What a user has not accepted of it.
    pub(super) fn beyond(&self, leeway: Leeway, first: Pid) -> Vec<Obstacle> {
        let repeated = self.outside.iter().filter(|_| !leeway.repeats_writes).map(|how| {
            let why = format!("{how}, and would do again what it has done there since the checkpoint");
            obstacle(first, "checkpoint", "its effects", why, "--repeat-writes accepts that")
        });
        let lost = self.clients.iter().filter(|_| !leeway.loses_writes).map(|how| {
            let why = format!("{how}, and would forget what it has confirmed to clients since the checkpoint");
            let hint = "--lose-writes accepts that; a database belongs on a mirror, see `dunlin run --copies`";
            obstacle(first, "checkpoint", "its clients", why, hint)
        });
        repeated.chain(lost).collect()
    }
}

/// An offset in a directory means nothing after that is rolled back.
fn unfinished_listing(source: &Source) -> Option<Obstacle> {
    let files = &source.plan.image.files;
    files
        .descriptions
        .iter()
        .zip(files.numbers())
        .find_map(|(description, number)| {
            let (DescriptionKind::Named(named), Some(number)) = (&description.kind, number) else {
                return None;
            };
            let (file, link) = (&named.file, ProcDir::process(source.host).path(&format!("fd/{number}")));
            let is_begun = file.is_copied() && file.is_directory() && description.position != 0;
            (is_begun && is_listed_in_part(&link, description.position)).then(|| {
                let (path, why) = (
                    file.as_path().to_string_lossy(),
                    "the process is listing this directory of a volume",
                );
                passing(descriptor(
                    source.pid,
                    number,
                    path,
                    why,
                    "try again when it has finished",
                ))
            })
        })
}

/// Tells of a listening socket of the processes with these PIDs on the machine.
pub(super) fn door_of(mut hosts: impl Iterator<Item = i32>) -> Option<String> {
    hosts.find_map(|host| {
        let (links, table) = (
            std::fs::read_dir(ProcDir::process(host).path("fd")).ok()?,
            Table::of(host).ok()?,
        );
        links.flatten().find_map(|link| {
            let target = std::fs::read_link(link.path()).ok()?;
            target.as_os_str().as_bytes().starts_with(b"socket:").then_some(())?;
            let socket = table.take(link.file_name().to_str()?.parse().ok()?).ok()?;
            sockopt::socket_acceptconn(&socket).ok()?.then_some(())?;
            Some(match SocketAddr::try_from(getsockname(&socket).ok()?) {
                Ok(address) => format!("it listens at port {}", address.port()),
                Err(_) => "it listens at a unix socket".into(),
            })
        })
    })
}
