//! The nodes that may be the gateway.

use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use serde::{Deserialize, Serialize};

/// The names of the nodes that may be the gateway, the preferred one first. In the file, one name may stand alone. The first
/// living one of them is the gateway, unless it is drained.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub struct Gateways(Vec<String>);

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "expected the name of a node, or a list of names")]
enum Written {
    One(String),
    Several(Vec<String>),
}

impl From<Written> for Gateways {
    fn from(written: Written) -> Gateways {
        Gateways(match written {
            Written::One(name) => vec![name],
            Written::Several(names) => names,
        })
    }
}

impl From<Gateways> for Written {
    fn from(Gateways(mut names): Gateways) -> Written {
        match names.len() {
            1 => Written::One(names.remove(0)),
            _ => Written::Several(names),
        }
    }
}

impl FromIterator<String> for Gateways {
    fn from_iter<T: IntoIterator<Item = String>>(names: T) -> Gateways {
        Gateways(names.into_iter().collect())
    }
}

impl Gateways {
    /// One node that is always the gateway.
    pub fn only(name: &str) -> Gateways {
        Gateways(vec![name.into()])
    }

    /// Their names, the preferred one first.
    pub fn names(&self) -> &[String] {
        &self.0
    }

    /// Whether there is no gateway.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one node can take over from another. Then dunlin gives the outside address to the present gateway.
    pub fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// Whether this node may be the gateway.
    pub fn contain(&self, node: &str) -> bool {
        self.0.iter().any(|name| name == node)
    }

    /// The present gateway: the first that lives and is not drained, or else that lives. A single one keeps its role when it is dead. `None` if none of them is a
    /// member.
    pub fn present(&self, members: &Members) -> Option<Slot> {
        let member = |name: &String| members.nodes.iter().find(|node| node.name == *name);
        let living = self.0.iter().filter_map(member).filter(|node| !node.is_away);
        let best = living.min_by_key(|node| members.register.drained.contains(&node.slot));
        let first = || self.0.iter().find_map(member);
        best.or_else(first).map(|node| node.slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize, Serialize)]
    struct File {
        gateway: Gateways,
    }

    fn members(away: &[u16]) -> Members {
        crate::members::tests::table(1, &[1, 2, 3], away)
    }

    #[test]
    fn the_first_living_one_is_the_gateway() {
        let file: File = toml::from_str("gateway = ['n3', 'n1']").unwrap();
        let present = |away: &[u16]| file.gateway.present(&members(away)).map(|slot| slot.0);
        assert_eq!(present(&[]), Some(3));
        assert_eq!(present(&[3]), Some(1));
        assert_eq!(present(&[1, 3]), Some(3));
        let mut drained = members(&[]);
        for (node, gateway) in [(3, 1), (1, 3)] {
            drained.register.drained.insert(Slot(node));
            assert_eq!(file.gateway.present(&drained), Some(Slot(gateway)));
        }
        assert_eq!(Gateways::only("n9").present(&members(&[])), None);
        assert!(file.gateway.are_several() && file.gateway.contain("n1") && !file.gateway.contain("n2"));
    }

    #[test]
    fn one_name_is_written_as_before() {
        let file: File = toml::from_str("gateway = 'n1'").unwrap();
        assert_eq!(toml::to_string(&file).unwrap(), "gateway = \"n1\"\n");
    }
}
