//! The steering programs pass the kernel's verifier, and their tables have the layout that crates/sys/src/steer/entries.rs
//! expects.

use dunlin_sys::steer::{self, Entry, Name};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

/// Each start of a daemon waits for the verifier, which walks some instructions many times.
const MOST_STEPS: u32 = 150_000;

fn steps_of_verifier(program: &OwnedFd) -> u32 {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", program.as_raw_fd())).unwrap();
    let steps = info.lines().find_map(|line| line.strip_prefix("verified_insns:"));
    steps.unwrap().trim().parse().unwrap()
}

#[test]
fn programs_pass_the_verifier_and_tables_return_what_was_set() {
    let tables = steer::Tables::complete(Vec::new(), true).unwrap();
    for has_portals in [false, true] {
        let programs = steer::Programs::of(&tables, has_portals);
        for program in steer::Program::ALL {
            let steps = steps_of_verifier(&programs.load(program).unwrap());
            assert!(steps < MOST_STEPS, "the verifier took {steps} steps for {program:?}");
        }
    }
    let fds = tables.fds().into_iter().map(|fd| fd.try_clone_to_owned().unwrap());
    let same_tables = steer::Tables::complete(fds.collect(), true).unwrap();
    let port = Name {
        proto: 6,
        six: true,
        port: 8080,
        peer: None,
    };
    let flow = Name {
        peer: Some("[2001:db8::7]:4711".parse().unwrap()),
        ..port
    };
    let entry = Entry {
        hop: 3,
        hold: true,
        seen: 1,
        epoch: u64::MAX - 1,
        packets: 2,
        bytes: 3,
        used: Duration::from_nanos(4),
    };
    for name in [port, flow] {
        assert_eq!(tables.get(&name).unwrap(), None);
        tables.set(&name, &entry).unwrap();
        assert_eq!(same_tables.get(&name).unwrap(), Some(entry));
    }
    assert_eq!(same_tables.entries().unwrap(), [(port, entry), (flow, entry)]);
    assert!(same_tables.remove(&flow).unwrap() && !tables.remove(&flow).unwrap());
    assert_eq!(tables.learned().unwrap(), []);
    assert_eq!(tables.counters().unwrap(), steer::Counters::default());
    // More than one system call lists.
    let flows: Vec<_> = (1..5000).map(|port| (Name { port, ..flow }, port % 64)).collect();
    flows
        .iter()
        .for_each(|(flow, hop)| tables.set_portal(flow, *hop).unwrap());
    assert_eq!(same_tables.portal(&flows[6].0).unwrap(), Some(7));
    let mut listed = same_tables.portals(|_, _| true).unwrap();
    listed.sort();
    assert_eq!(listed, flows);
}
