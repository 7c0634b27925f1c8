//! Measures the path between two nests against plain WireGuard between the same machines.

use crate::site::{Site, UNLIKE, repository};

const ROUNDS: usize = 5;
const MEBIBYTES: usize = 32;
const ROUND_TRIPS: usize = 1000;

/// How a command is run at either end, and the address of n2 there.
struct Way {
    prefix: &'static str,
    address: &'static str,
}

const PLAIN: Way = Way {
    prefix: "",
    address: "10.98.0.2",
};
const NESTS: Way = Way {
    prefix: "dunlin run --cwd / --",
    address: "10.177.0.1",
};

/// The MiB per second of one TCP stream, and the median round trip in microseconds.
fn measure(site: &Site, Way { prefix, address }: &Way, port: usize) -> [f64; 2] {
    let figure = |command: &str| -> f64 {
        let said = site.n1.must(&format!("{prefix} /usr/local/bin/{command}"));
        let first = said.split_whitespace().next().and_then(|word| word.parse().ok());
        first.unwrap_or_else(|| panic!("{command}: {said}"))
    };
    let serve = |command: &str, port: usize| {
        site.n2
            .must(&format!("{prefix} /usr/local/bin/{command} {port} >/tmp/{port} 2>&1 &"));
        site.n2.until(&format!("grep 'listening\\|ready' /tmp/{port}"));
    };
    serve("stream receive", port);
    serve("pingpong serve 0.0.0.0", port + 1);
    [
        figure(&format!("stream send {address} {port} {MEBIBYTES}")),
        figure(&format!("pingpong {address} {} {ROUND_TRIPS}", port + 1)),
    ]
}

#[test]
fn the_path_between_nests_is_measured_against_plain_wireguard() {
    let site = Site::new("against-plain", UNLIKE);
    for name in ["stream", "pingpong"] {
        let source = repository().join(format!("benches/workloads/{name}.c"));
        let binary = site.workshop.path(name);
        let files = format!("-o {} {}", binary.display(), source.display());
        site.host
            .must(&format!("gcc -O2 {files} -Wl,--as-needed -lssl -lcrypto"));
        site.both(|machine| machine.put(&binary, &format!("/usr/local/bin/{name}")));
    }
    site.both(|machine| machine.must("dpkg -i dunlin.deb"));
    site.form_cluster("");
    let [first, second] = site.plain_wireguard();
    site.n1.must(&first);
    site.n2.must(&second);
    site.n1
        .until("ping -c 1 10.98.0.2 && dunlin doctor | grep 'all 2 pass, encrypted by WireGuard'");

    // The two take turns, so a change of the host's load meets both.
    let round = |round: usize| {
        [
            measure(&site, &PLAIN, 6000 + 4 * round),
            measure(&site, &NESTS, 6002 + 4 * round),
        ]
    };
    let rounds = Vec::from_iter((0..ROUNDS).map(round));
    for (index, name) in ["one stream, MiB/s", "round trip, us"].into_iter().enumerate() {
        let sorted = |figure: &dyn Fn(f64, f64) -> f64| {
            let mut all = Vec::from_iter(rounds.iter().map(|[plain, nests]| figure(plain[index], nests[index])));
            all.sort_by(f64::total_cmp);
            all
        };
        let plain = sorted(&|plain, _| plain)[ROUNDS / 2];
        let nests = sorted(&|_, nests| nests)[ROUNDS / 2];
        let ratios = sorted(&|plain, nests| nests / plain);
        assert!(plain > 0.0 && nests > 0.0, "{rounds:?}");
        println!(
            "{name}: nests {nests:.1}, plain WireGuard {plain:.1}; ratio {:.2} ({:.2} to {:.2})",
            ratios[ROUNDS / 2],
            ratios[0],
            ratios[ROUNDS - 1]
        );
    }
}
