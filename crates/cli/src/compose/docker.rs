//! Keeps a stack that Docker or podman has run on this machine from starting twice, or with empty volumes.

use dunlin_proto::containers::NAMED_VOLUMES;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Where they keep their volumes by default.
const VOLUMES: [&str; 2] = ["/var/lib/docker/volumes", "/var/lib/containers/storage/volumes"];
const SOCKET: &str = "/var/run/docker.sock";

/// The files of their volume that has the name of this one, if it has any.
pub fn volume_like(path: &str) -> Option<PathBuf> {
    let name = Path::new(path).strip_prefix(NAMED_VOLUMES).ok()?;
    let mut candidates = VOLUMES.iter().map(|top| Path::new(top).join(name).join("_data"));
    candidates.find(|data| data.read_dir().is_ok_and(|mut entries| entries.next().is_some()))
}

/// Whether a container of this project runs in Docker. Its published ports would come before the cluster's.
pub fn runs(project: &str) -> bool {
    if !Path::new(SOCKET).exists() {
        return false;
    }
    let filter = format!("label=com.docker.compose.project={project}");
    let mut command = Command::new("docker");
    command
        .args(["ps", "--quiet", "--filter", &filter])
        .stderr(Stdio::null());
    command.output().is_ok_and(|output| !output.stdout.is_empty())
}
