//! Checks what a nest's network needs. Each attempt runs in a new network namespace.

use super::{Need, useful};
use crate::doctor::Row;
use dunlin_sys::bpf::{self, Side};
use dunlin_sys::socket::callers::Porter;
use dunlin_sys::steer::{Program, Programs, Tables};
use dunlin_sys::tap::Tap;
use dunlin_sys::{links, namespace};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::Command;

const WITHOUT: &str = "nests have a loopback device only: a daemon with a [network] section does not start";

/// Runs all checks of the network.
pub fn all() -> Vec<Row> {
    let tap = useful(
        "tun",
        "where packets for a socket that moves wait",
        WITHOUT,
        "modprobe tun; a container needs /dev/net/tun",
    );
    let veth = useful(
        "veth",
        "joins a nest to its machine",
        WITHOUT,
        "modprobe veth; install iproute2",
    );
    let steering = useful(
        "steering programs",
        "BPF programs that bring each packet to the node that has its socket (tcx, Linux 6.6)",
        WITHOUT,
        "a kernel with CONFIG_BPF_SYSCALL, CONFIG_BPF_JIT and CONFIG_NET_XGRESS, and CAP_BPF and CAP_NET_ADMIN",
    );
    let porter = useful(
        "unaccepted callers",
        "connections that a program has not accepted move with its listening socket (bpf_sk_assign_tcp_reqsk)",
        "a program that has callers it does not accept is moved when it has accepted them",
        "Linux 6.9 or later with CONFIG_DEBUG_INFO_BTF and CONFIG_SYN_COOKIES; sysctl net.ipv4.tcp_syncookies=1",
    );
    let firewall = useful(
        "firewall hook",
        "the machine's firewall decides which clients reach the programs (a BPF program in netfilter)",
        "with `node_addresses`, no client comes in at this machine",
        "a kernel with CONFIG_NETFILTER_BPF_LINK and CONFIG_DEBUG_INFO_BTF",
    );
    let ipv6 = useful(
        "IPv6",
        "the second inside address",
        "programs have only IPv4 here, and one with an IPv6 socket does not move here",
        "boot without ipv6.disable=1",
    );
    let wireguard = useful(
        "WireGuard",
        "encrypts and authenticates the packets of programs between nodes",
        "no packet passes between programs here and those on other nodes, unless all nodes have `trusted_link = true`",
        "a kernel with CONFIG_WIREGUARD and CONFIG_VXLAN",
    );
    let rows = |needs: [Need; 7]| {
        let attempts: [fn() -> io::Result<()>; 7] = [
            try_tap,
            try_veth,
            try_steering,
            try_porter,
            try_firewall,
            try_ipv6,
            try_wireguard,
        ];
        let rows = needs.iter().zip(attempts).map(|(need, attempt)| {
            let space = namespace::new_network();
            let tried = space.and_then(|space| namespace::in_network(space.as_fd(), attempt));
            need.row(tried.map(|()| "works".into()).map_err(|e| e.to_string()))
        });
        rows.collect()
    };
    rows([tap, veth, steering, porter, firewall, ipv6, wireguard])
}

fn try_ipv6() -> io::Result<()> {
    links::has_ipv6("lo")
        .then_some(())
        .ok_or_else(|| io::Error::other("this kernel has none"))
}

fn try_tap() -> io::Result<()> {
    Tap::make("probe0").map(drop)
}

fn try_veth() -> io::Result<()> {
    add_link("probe0 type veth peer name probe1")
}

fn try_wireguard() -> io::Result<()> {
    add_link("probe0 type wireguard")?;
    add_link("probe1 type vxlan external dstport 4789")
}

fn add_link(words: &str) -> io::Result<()> {
    let output = Command::new("ip")
        .args(["link", "add", "name"])
        .args(words.split(' '))
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}

/// Loads a program as a node with `node_addresses` does, but for small tables.
fn load(program: Program) -> io::Result<OwnedFd> {
    Programs::of(&Tables::complete(Vec::new(), false)?, true).load(program)
}

fn try_firewall() -> io::Result<()> {
    bpf::attach_to_input(load(Program::Admit)?.as_fd(), false).map(drop)
}

fn try_steering() -> io::Result<()> {
    let program = load(Program::DeviceIn)?;
    let devices = links::devices()?;
    let lo = devices.iter().find(|d| d.name == "lo").ok_or(io::ErrorKind::NotFound)?;
    bpf::attach(program.as_fd(), lo.index, Side::Ingress).map(drop)
}

fn try_porter() -> io::Result<()> {
    let devices = links::devices()?;
    let lo = devices.iter().find(|d| d.name == "lo").ok_or(io::ErrorKind::NotFound)?;
    Porter::load()?.watch(&[lo.index]).map(drop)
}
