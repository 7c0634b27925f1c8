//! Carries out `dunlin volumes`.

use crate::directory::Place;
use crate::failure::no_process;
use crate::node::Node;
use dunlin_proto::control::{Failure, Reply};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::VolumeRequest;

pub fn serve(node: &Node, user: &Starter, request: &VolumeRequest) -> Result<Reply, Failure> {
    let (rows, silent) = match request {
        VolumeRequest::List => node.volumes.list(user.uid),
        VolumeRequest::Prune(path) => node.volumes.prune(path.as_deref(), user)?,
        VolumeRequest::Release(path) => (vec![node.volumes.release(path, user)?], Vec::new()),
        VolumeRequest::Add(pid, path) => {
            let at = match node.directory.locate(*pid)? {
                Place::Here(_) => node.slot(),
                Place::At(slot) => slot,
                Place::Ended { .. } | Place::Nowhere => return Err(no_process(*pid)),
            };
            return node.volumes.add((at, *pid), path, user).map(|()| Reply::Done);
        }
    };
    Ok(Reply::Volumes { rows, silent })
}
