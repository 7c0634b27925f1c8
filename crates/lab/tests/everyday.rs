//! Debian's servers with the settings of their packages, on nodes with their own files. Each moves five times under use.

use crate::support::commands::{must, start};
use crate::support::outside::{Outside, PYTHON, addresses, hears_more};
use crate::support::{program, until};
use dunlin_lab::{Lab, Options};

/// `client` is a kind of `clients.py`. `flags` go to `dunlin move`.
#[track_caller]
fn goes_round(name: &str, script: &str, (client, port): (&str, &str), flags: &[&str]) {
    let lab = Lab::up(name, &Options::default());
    let pid = start(&lab, "n1", &["--cwd", "/"], script).to_string();
    let ([address, _], clients) = (addresses(&lab), program("clients.py"));
    let argv = [PYTHON, clients.to_str().unwrap(), client, &address, port, "2"];
    until("it serves", || {
        let mut first = Outside::start(&lab, &argv);
        first.say("more");
        first.line().starts_with("heard") && first.last_words().contains(" rounds right")
    });
    let mut at_work = Outside::start(&lab, &argv);
    for node in ["n2", "n3", "n1", "n3", "n2"] {
        must(&lab, &[&["move", &pid, node, "--tree"], flags].concat());
        hears_more(&mut at_work);
    }
    let said = at_work.last_words();
    assert!(said.contains(" rounds right"), "{said}");
}

#[test]
fn bind_moves_with_its_netlink_socket() {
    goes_round("bind", "exec named -f -u bind", ("names", "53"), &[]);
}

#[test]
fn dnsmasq_moves_with_its_watches() {
    goes_round("dnsmasq", "exec dnsmasq -k", ("names", "53"), &["--leave-files"]);
}

#[test]
fn squid_moves_with_its_raw_sockets() {
    goes_round("squid", "exec squid --foreground -sYC", ("stranger", "3128"), &[]);
}

/// The package configures no frontend.
#[test]
fn haproxy_moves_in_its_root_directory() {
    let script = "printf 'frontend f\\n bind :8080\\n http-request return status 403 content-type text/plain lf-string %%[url]\\n' \
                  >/var/tmp/f.cfg; mkdir -p /run/haproxy; exec haproxy -W -db -f /etc/haproxy/haproxy.cfg -f /var/tmp/f.cfg";
    goes_round("haproxy", script, ("stranger", "8080"), &[]);
}
