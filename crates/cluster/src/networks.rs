//! Gives the private networks of containers their addresses and published ports.

use dunlin_proto::networks::{PrivateNetwork, PublishedPort};
use dunlin_proto::register::Register;
use std::ops::RangeInclusive;

/// The last bytes of their addresses.
const NUMBERS: RangeInclusive<u8> = 2..=254;
/// How many there may be.
pub const MAX_NETWORKS: usize = (*NUMBERS.end() - *NUMBERS.start() + 1) as usize;
/// How many ports all of them may publish. The table of the datapath has two entries for each.
pub const MAX_PORTS: usize = 4096;

/// Enters a network. Its node has claimed the ports, so the other networks with those do not run.
pub(crate) fn connect(register: &mut Register, name: &str, container: &str, ports: &[PublishedPort]) -> Option<()> {
    let all = &mut register.networks;
    let number = all.get(name).map(|it| it.number).or_else(|| {
        // A name mostly gets the same address again, and another name rarely gets one that clients still know.
        let hash = name
            .bytes()
            .fold(0u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let mut numbers = NUMBERS.cycle().skip(hash as usize % MAX_NETWORKS).take(MAX_NETWORKS);
        numbers.find(|number| all.values().all(|it| it.number != *number))
    })?;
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
        },
    );
    Some(())
}

/// Forgets the networks whose containers are removed. A service may have no container between two starts.
pub(crate) fn tidy(register: &mut Register) {
    let (services, volumes) = (&register.services, &register.volumes);
    let restarts = |name: &str| services.get(name).is_some_and(|it| it.instance.number > 0);
    register
        .networks
        .retain(|name, it| restarts(name) || volumes.contains_key(&it.container));
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::endpoint::Proto;
    use std::collections::BTreeSet;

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
