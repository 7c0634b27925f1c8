//! Keeps the programs that share volumes on one node, although they leave one by one.

use dunlin_proto::volumes::VolumeId;
use std::collections::BTreeSet;

/// Volumes that are tied by common programs, and the node to which the first of those has gone.
#[derive(Default)]
struct Circle {
    volumes: BTreeSet<VolumeId>,
    node: Option<String>,
}

#[derive(Default)]
pub(super) struct Circles(Vec<Circle>);

impl Circles {
    /// Notes that one group has these volumes.
    pub(super) fn add(&mut self, volumes: BTreeSet<VolumeId>) {
        let mut merged = Circle { volumes, node: None };
        let tied = Vec::from_iter(
            self.0
                .extract_if(.., |circle| !circle.volumes.is_disjoint(&merged.volumes)),
        );
        for circle in tied {
            merged.volumes.extend(circle.volumes);
            merged.node = merged.node.or(circle.node);
        }
        if !merged.volumes.is_empty() {
            self.0.push(merged);
        }
    }

    /// The node to which a group with these volumes should go.
    pub(super) fn node_of(&self, volumes: &BTreeSet<VolumeId>) -> Option<&str> {
        let circle = self.0.iter().find(|circle| !circle.volumes.is_disjoint(volumes))?;
        circle.node.as_deref()
    }

    /// Notes that a group with these volumes has gone to a node.
    pub(super) fn settle(&mut self, volumes: &BTreeSet<VolumeId>, node: &str) {
        for circle in self.0.iter_mut().filter(|circle| !circle.volumes.is_disjoint(volumes)) {
            circle.node.get_or_insert_with(|| node.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_with_two_volumes_ties_the_users_of_both() {
        let volumes = |numbers: &[u64]| BTreeSet::from_iter(numbers.iter().copied().map(VolumeId));
        let mut circles = Circles::default();
        for numbers in [&[1][..], &[2], &[3], &[], &[1, 2]] {
            circles.add(volumes(numbers));
        }
        circles.settle(&volumes(&[1]), "n2");
        let nodes = [&[2][..], &[3], &[]].map(|numbers| circles.node_of(&volumes(numbers)));
        assert_eq!(nodes, [Some("n2"), None, None]);
    }
}
