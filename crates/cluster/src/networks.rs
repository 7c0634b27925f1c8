//! Gives the private networks of containers their addresses and published ports.

use dunlin_proto::networks::{Links, PrivateNetwork, PublishedPort};
use dunlin_proto::register::Register;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The last bytes of their addresses.
const NUMBERS: RangeInclusive<u8> = 2..=254;
/// How many there may be.
pub const MAX_NETWORKS: usize = (*NUMBERS.end() - *NUMBERS.start() + 1) as usize;
/// How many ports all of them may publish. The table of the datapath has two entries for each.
pub const MAX_PORTS: usize = 4096;

/// The number of the network with this name, or else a free one.
fn number_for(all: &BTreeMap<String, PrivateNetwork>, name: &str) -> Option<u8> {
    all.get(name).map(|it| it.number).or_else(|| {
        // A name mostly gets the same address again, and another name rarely gets one that clients still know.
        let hash = name
            .bytes()
            .fold(0u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let mut numbers = NUMBERS.cycle().skip(hash as usize % MAX_NETWORKS).take(MAX_NETWORKS);
        numbers.find(|number| all.values().all(|it| it.number != *number))
    })
}

/// Enters a network that has no container yet. One that has a container keeps its links until the next one starts.
pub(crate) fn reserve(all: &mut BTreeMap<String, PrivateNetwork>, name: &str, links: &Links) -> Option<()> {
    let number = number_for(all, name)?;
    let network = all.entry(name.into()).or_insert(PrivateNetwork {
        number,
        container: String::new(),
        ports: Vec::new(),
        links: Links::new(),
    });
    if network.container.is_empty() {
        network.links.clone_from(links);
    }
    Some(())
}

/// Enters a network. Its node has claimed the ports, so the other networks with those do not run.
pub(crate) fn connect(
    register: &mut Register,
    name: &str,
    container: &str,
    ports: &[PublishedPort],
    links: &Links,
) -> Option<()> {
    let all = &mut register.networks;
    let number = number_for(all, name)?;
    let others = all.iter().filter(|it| it.0 != name);
    (others.map(|it| it.1.ports.len()).sum::<usize>() + ports.len() <= MAX_PORTS).then_some(())?;
    for other in all.values_mut() {
        other
            .ports
            .retain(|it| ports.iter().all(|new| new.endpoint() != it.endpoint()));
    }
    let (container, ports) = (container.into(), ports.into());
    all.insert(
        name.into(),
        PrivateNetwork {
            number,
            container,
            ports,
            links: links.clone(),
        },
    );
    Some(())
}

/// Forgets the networks whose containers are removed. A service may have no container between two starts, and one of a project
/// before its first.
pub(crate) fn tidy(register: &mut Register) {
    let (services, volumes) = (&register.services, &register.volumes);
    let restarts = |name: &str| services.get(name).is_some_and(|it| it.instance.number > 0);
    let of_projects = register.projects.values().flat_map(|project| project.services.values());
    let linked = of_projects.filter(|service| !service.links.is_empty());
    let reserved = BTreeSet::from_iter(linked.map(|service| &service.program));
    register
        .networks
        .retain(|name, it| restarts(name) || volumes.contains_key(&it.container) || reserved.contains(name));
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::endpoint::Proto;
    use dunlin_proto::networks::{DEFAULT_NETWORK, Link};

    fn connect(register: &mut Register, name: &str, container: &str, ports: &[PublishedPort]) -> Option<()> {
        super::connect(register, name, container, ports, &Links::new())
    }

    #[test]
    fn containers_reach_and_name_each_other_only_in_a_shared_network() {
        let mut all = BTreeMap::new();
        let link = |network: &str, alias: &str, is_internal| {
            let aliases = BTreeSet::from([alias.to_owned()]);
            (network.to_owned(), Link { aliases, is_internal })
        };
        for (name, links) in [
            ("plain", vec![]),
            ("a-db", vec![link("a_back", "db", true)]),
            (
                "a-app",
                vec![link("a_back", "app", true), link(DEFAULT_NETWORK, "a", false)],
            ),
            ("b-db", vec![link("b_default", "db", false)]),
        ] {
            reserve(&mut all, name, &Links::from_iter(links)).unwrap();
        }
        let reached = |from: &str| Vec::from_iter(all.keys().filter(|to| all[from].reaches(&all[*to])).cloned());
        assert_eq!(reached("a-db"), ["a-app", "a-db"]);
        assert_eq!(reached("plain"), ["a-app", "plain"]);
        assert_eq!(reached("b-db"), ["b-db"]);
        assert_eq!(all["a-app"].aliases_for(&all["plain"]), BTreeSet::from(["a"]));
        assert_eq!(
            ["a-db", "a-app", "plain"].map(|name| all[name].may_leave()),
            [false, true, true]
        );
    }

    #[test]
    fn a_name_keeps_its_address_and_a_port_has_one_network() {
        let port = |proto| PublishedPort {
            address: None,
            port: 80,
            target: 8080,
            proto,
        };
        let mut register = Register::default();
        connect(&mut register, "old", "/a", &[port(Proto::Tcp), port(Proto::Udp)]).unwrap();
        let number = register.networks["old"].number;
        connect(&mut register, "new", "/b", &[port(Proto::Tcp)]).unwrap();
        assert_eq!(register.networks["old"].ports, [port(Proto::Udp)]);
        for index in 2..MAX_NETWORKS {
            connect(&mut register, &format!("n{index}"), "/c", &[]).unwrap();
        }
        assert_eq!(connect(&mut register, "more", "/d", &[]), None);
        connect(&mut register, "old", "/e", &[]).unwrap();
        assert_eq!(register.networks["old"].number, number);
        let numbers = BTreeSet::from_iter(register.networks.values().map(|it| it.number));
        assert_eq!(numbers, NUMBERS.collect());
        tidy(&mut register);
        assert!(register.is_empty());
    }
}
