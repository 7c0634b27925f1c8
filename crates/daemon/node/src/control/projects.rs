//! The daemon's part of `dunlin compose`: the record of a project, and the check of a service before anything changes.

use crate::containers::permit;
use crate::launch::Launch;
use crate::node::Node;
use crate::supervisor::Supervisor;
use dunlin_cluster::register::Amendment;
use dunlin_proto::control::{Failure, Reply, RunSpec};
use dunlin_proto::peer::Starter;
use dunlin_proto::projects::ProjectRequest;
use dunlin_runs::locator::check_words;

pub fn serve(node: &Node, user: &Starter, request: ProjectRequest) -> Result<Reply, Failure> {
    permit(user)?;
    match request {
        ProjectRequest::List => {}
        ProjectRequest::Set(name, project) => node.tasks.consensus.amend(Amendment::Project(name, project))?,
    }
    Ok(Reply::Projects(
        node.tasks.peers.members.table().register.projects.clone(),
    ))
}

/// Fails if the start of this container would be refused for its options.
pub fn check_service(node: &Node, user: &Starter, mut spec: RunSpec) -> Result<(), Failure> {
    permit(user)?;
    check_words(&spec.labels)?;
    dunlin_tasks::processes::quotas::check_start(&node.tasks.peers, node.slot(), spec.limits)?;
    node.policy.containers.check_new(&spec)?;
    if let Some(ports) = &spec.options.published {
        node.network.check_private(ports)?;
    }
    node.policy.containers.sort_directories(&mut spec)?;
    if spec.restart.is_none() {
        return Ok(());
    }
    Supervisor::check_size(&Launch {
        starter: user.clone(),
        bounds: Default::default(),
        spec,
        is_by_root: true,
    })
}
