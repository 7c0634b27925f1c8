//! What `dunlin run` does for a program with a mirror.

use crate::node::Node;
use crate::supervisor::mirror_of;
use dunlin_cluster::services::is_open;
use dunlin_peers::failure::invalid;
use dunlin_proto::control::{Failure, Placement, RootUse, RunSpec};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::peer::Starter;
use dunlin_proto::problem::Problem;

/// The node of a program's mirror, unless its user has named nodes. Any other node would fetch the mirror first.
pub fn place(node: &Node, spec: &RunSpec) -> Option<Slot> {
    let table = node.tasks.peers.members.table();
    let owner = mirror_of(spec, &table).map(|volume| volume.owner);
    let owner = owner.or(spec.options.mirror.map(|_| node.slot()))?;
    (!matches!(spec.placement, Placement::Best(_)) && is_open(&table, owner)).then_some(owner)
}

/// The node on which a command gets its snapshots, if it asks for any. It stays there.
pub fn place_snapshots(node: &Node, spec: &mut RunSpec, caller: &Starter) -> Result<Option<Slot>, Failure> {
    let (paths, owner) = node.storage.volumes.place_snapshots(&spec.options.snapshots, caller)?;
    if owner.is_some() && (spec.restart.is_some() || spec.container.is_some()) {
        return invalid(
            "a service or a container gets no snapshot",
            "give the command without --restart and --image",
        );
    }
    spec.options.snapshots = paths;
    spec.labels.stays |= owner.is_some();
    Ok(owner)
}

/// Lets a service with a mirror start on another node. Returns what its user must know of that.
pub fn make_portable(node: &Node, spec: &mut RunSpec) -> Option<Problem> {
    spec.restart.filter(|_| !spec.labels.is_job)?;
    if spec.options.mirror.is_none() {
        mirror_of(spec, &node.tasks.peers.members.table())?;
    }
    let (what, hint) = match (&spec.container, spec.options.root) {
        (None, _) => (
            "after the death of its node, the service has the files of another one, and its mirrors",
            "install the program on each node, and keep its data in the mirrors",
        ),
        (Some(_), RootUse::Kept) => {
            spec.options.root = RootUse::Ephemeral;
            (
                "each start of the service gets a new container, so what it writes outside its volumes is not kept",
                "--ephemeral and --read-only say so, and end this warning",
            )
        }
        (Some(_), RootUse::Ephemeral | RootUse::ReadOnly) => return None,
    };
    Some(Problem::new(what, hint))
}

/// Waits until the mirrors of a program that are not in the table from `before` have their second copies. Returns what its user
/// must know of its mirrors.
pub fn await_copies(node: &Node, spec: &RunSpec, before: &Members) -> Vec<Problem> {
    let mut problems = Vec::new();
    for path in &spec.volumes {
        let is_new = !before.register.volumes.contains_key(path);
        if is_new && spec.options.mirror.is_some() {
            node.storage.volumes.await_standby(path);
        }
        let table = node.tasks.peers.members.table();
        let Some(mirror) = table.register.volumes.get(path).and_then(|volume| volume.mirror) else {
            continue;
        };
        let size = format!("the mirror {path} has {} MiB", mirror.bytes >> 20);
        match spec.options.mirror.map(|wish| wish.bytes) {
            Some(None) if is_new => problems.push(Problem::new(size, "--volume-size names the size of a new one")),
            Some(Some(bytes)) if bytes.div_ceil(1 << 20) != mirror.bytes >> 20 => {
                problems.push(Problem::new(size, "--volume-size does not change a mirror that exists"));
            }
            _ => {}
        }
        if mirror.standby.is_none() {
            let what = format!("the mirror {path} has only one current copy");
            problems.push(Problem::new(what, "`dunlin volumes` tells why"));
        }
    }
    problems
}
