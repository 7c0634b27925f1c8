//! Carries out `dunlin volumes`, and the removal of containers.

use super::programs::volumes_of;
use crate::node::Node;
use dunlin_cluster::services::is_open;
use dunlin_peers::failure::{named_node, nest_failure, no_process};
use dunlin_proto::containers::ContainerRequest;
use dunlin_proto::control::{Failure, Reply};
use dunlin_proto::control::{Placement, RunSpec};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::VolumeRequest;
use dunlin_runs::locator::Place;

pub fn serve(node: &Node, user: &Starter, request: &VolumeRequest) -> Result<Reply, Failure> {
    let volumes = &node.storage.volumes;
    let only = |path: String| {
        let (rows, _) = volumes.list(user.uid);
        (
            Vec::from_iter(rows.into_iter().filter(|row| row.path == path)),
            Vec::new(),
        )
    };
    let (rows, silent) = match request {
        VolumeRequest::List => volumes.list(user.uid),
        VolumeRequest::Define(path, wish) => {
            let defined = volumes.define(std::slice::from_ref(path), (user, user), *wish)?;
            wish.and_then(|_| volumes.await_standby(&defined[0]));
            Default::default()
        }
        VolumeRequest::Prune(path) => volumes.prune(path.as_deref(), user)?,
        VolumeRequest::Release(path) => (vec![volumes.release(path, user)?], Vec::new()),
        VolumeRequest::Mirror(path, wish) => {
            let path = volumes.mirror(path, *wish, user)?;
            (Vec::from_iter(volumes.await_standby(&path)), Vec::new())
        }
        VolumeRequest::Force(path, heir) => only(volumes.force(path, named_node(&node.tasks.peers, heir)?, user)?),
        VolumeRequest::Copies => (volumes.list_registered(user.uid), Vec::new()),
        VolumeRequest::Grow(path, bytes) => only(volumes.grow(path, *bytes, user)?),
        VolumeRequest::Scrub(path) => only(volumes.scrub(path, user)?),
        VolumeRequest::Add(pid, path) => {
            let at = node_of(node, *pid)?;
            let row = volumes.add((at, *pid), path, user)?;
            if let Some(instance) = row.instance {
                node.policy
                    .supervisor
                    .add_volumes(instance, volumes_of(node, &row), user.uid == 0)?;
            }
            return Ok(Reply::Done);
        }
    };
    Ok(Reply::Volumes { rows, silent })
}

pub fn of_containers(node: &Node, user: &Starter, request: ContainerRequest) -> Result<Vec<String>, Failure> {
    crate::containers::permit(user)?;
    match request {
        ContainerRequest::Store => Ok(vec![node.policy.containers.store().to_string_lossy().into()]),
        ContainerRequest::LastPull(name) => Ok(Vec::from_iter(node.policy.containers.last_pull(&name))),
        ContainerRequest::Pulled { name, id } => node.policy.containers.note_pull(name, &id).map(|()| Vec::new()),
        ContainerRequest::Remove(only) => {
            let services = node.policy.supervisor.volumes().map_err(nest_failure)?;
            // `run --rm` removes the data too, as podman does.
            Ok(node
                .policy
                .containers
                .remove(only, &services, only.is_some(), user)?
                .paths)
        }
    }
}

pub fn node_of(node: &Node, pid: Pid) -> Result<Slot, Failure> {
    match node.runs.locator.locate_despite_home(pid)? {
        Place::Here(_) => Ok(node.slot()),
        Place::At(slot) => Ok(slot),
        Place::Ended { .. } | Place::Nowhere => Err(no_process(pid)),
    }
}

/// The node on which a command in the foreground has the plain directory of a volume that it names, unless it is placed by its user.
pub fn owner_for(node: &Node, spec: &RunSpec) -> Option<Slot> {
    if spec.detach || spec.container.is_some() || !matches!(spec.placement, Placement::Here) {
        return None;
    }
    let table = node.tasks.peers.members.table();
    let words = spec
        .volumes
        .iter()
        .map(String::as_bytes)
        .chain([&spec.cwd[..]])
        .chain(spec.argv.iter().map(Vec::as_slice));
    let mut named = words.filter_map(|word| {
        table
            .register
            .volumes
            .iter()
            .find(|(path, _)| mentions(word, path.as_bytes()))
    });
    let owner = node.storage.volumes.owner(named.next()?.1.id)?;
    is_open(&table, owner).then_some(owner)
}

/// Whether a word has this path or one below it, as an argument or a script for a shell may.
fn mentions(word: &[u8], path: &[u8]) -> bool {
    let is_of_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte) || !byte.is_ascii();
    let mut starts = word
        .windows(path.len())
        .enumerate()
        .filter(|(_, part)| *part == path)
        .map(|(start, _)| start);
    starts.any(|start| {
        !word[..start].last().is_some_and(is_of_name) && !word.get(start + path.len()).is_some_and(is_of_name)
    })
}
