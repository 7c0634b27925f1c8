//! Carries out `dunlin volumes`, and the removal of containers.

use crate::node::Node;
use dunlin_peers::failure::{nest_failure, no_process};
use dunlin_proto::containers::ContainerRequest;
use dunlin_proto::control::{Failure, Reply};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::VolumeRequest;
use dunlin_runs::locator::Place;

pub fn serve(node: &Node, user: &Starter, request: &VolumeRequest) -> Result<Reply, Failure> {
    let (rows, silent) = match request {
        VolumeRequest::List => node.storage.volumes.list(user.uid),
        VolumeRequest::Prune(path) => node.storage.volumes.prune(path.as_deref(), user)?,
        VolumeRequest::Release(path) => (vec![node.storage.volumes.release(path, user)?], Vec::new()),
        VolumeRequest::Add(pid, path) => {
            let at = node_of(node, *pid)?;
            return node.storage.volumes.add((at, *pid), path, user).map(|()| Reply::Done);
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
