//! A rolling update: three machines that share no disk get other kernels, while PostgreSQL serves from a volume.

use crate::site::{Hardware, Kernel, Machine, Site, UNLIKE};
use crate::support::postgres::{self, SUMS};
use serde_json::Value;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

pub const OUTSIDE: &str = "10.99.0.100";
pub const DATA: &str = "/var/lib/database";
/// Runs a command as the machines' user alice.
const AS_ALICE: &str = "setpriv --reuid=1000 --regid=1000 --clear-groups";

/// Packs this machine's PostgreSQL with the libraries that the machines may lack, and a new database.
pub fn pack(site: &Site) -> [PathBuf; 2] {
    let [server, data] = ["server.tar", "data.tar"].map(|name| site.workshop.path(name));
    let (programs, staged) = (postgres::programs(), site.workshop.subdir("staged"));
    let (programs, staged) = (programs.display(), staged.display());
    site.host.must(&format!(
        "set -e; cd {staged}; mkdir -p opt/libraries data; version=$(basename $(dirname {programs}))
         cp $(ldd {programs}/postgres | awk '$3 ~ /^\\// && $1 !~ /^lib(c|m|ssl|crypto)\\.so/ {{ print $3 }}') opt/libraries
         tar cf {} opt -C / usr/lib/postgresql/$version/bin/postgres usr/lib/postgresql/$version/lib/amcheck.so \
           usr/share/postgresql/$version/extension usr/share/postgresql/$version/timezonesets
         chown postgres data
         runuser -u postgres -- {programs}/initdb -D data -A trust --no-locale --no-sync --wal-segsize 1
         echo 'host all all all trust' >>data/pg_hba.conf; sed -i /timezone/d data/postgresql.conf
         tar cf {} --owner :1000 --group :1000 -C data .",
        server.display(),
        data.display()
    ));
    [server, data]
}

pub fn client(site: &Site, program: &str, arguments: &str) -> String {
    site.host
        .must(&format!("{program} -h {OUTSIDE} -U postgres {arguments}"))
}

/// Starts the service `database` on n1 from that data, with further flags of `dunlin run`.
pub fn start_database(site: &Site, data: &Path, flags: &str) {
    site.n1.put(data, "/root/data.tar");
    site.n1.must(&format!(
        "mkdir {DATA} && tar xf data.tar -C {DATA} && dunlin run -d --name database --cwd / --volume {DATA} {flags} -- {AS_ALICE} \
         env LD_LIBRARY_PATH=/opt/libraries {}/postgres -D {DATA} -k {DATA} -h '*' -c shared_buffers=16MB -c jit=off",
        postgres::programs().display()
    ));
    site.n1.until("dunlin logs database | grep 'ready to accept'");
    client(site, "pgbench", "-i -q postgres");
}

/// The node that has the volume, once the server runs there too.
fn owner(asked: &Machine) -> String {
    let volumes: Value = serde_json::from_str(&asked.must("dunlin volumes --json")).expect("JSON");
    let owner = volumes[0]["node"].as_str().expect("an owner");
    asked.must(&format!(
        "dunlin ps >/tmp/ps; cat /tmp/ps; grep ' {owner} .*database' /tmp/ps"
    ));
    owner.to_owned()
}

#[test]
fn postgresql_serves_while_each_machine_gets_another_kernel() {
    let hardware = [UNLIKE[0], UNLIKE[1], UNLIKE[0]];
    let mut site = Site::new("rolling", UNLIKE);
    site.add_third(hardware[2]);
    let [server, data] = pack(&site);
    std::thread::scope(|scope| {
        for machine in site.machines() {
            let server = &server;
            scope.spawn(move || {
                machine.put(server, "/root/server.tar");
                machine.must("dpkg -i dunlin.deb && tar xf server.tar -C /");
            });
        }
    });
    site.form_cluster("");
    site.machines()[2].must(site.n1.until("dunlin cluster token 2>/dev/null").trim());
    site.n1.until(&format!("dunlin gateway set {OUTSIDE}"));
    site.n1.until("dunlin status");

    start_database(&site, &data, "");
    let mut load = site.host.command("sh");
    load.args(["-c", &postgres::load(OUTSIDE, 1)]);
    let load = load.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh");
    let serves = |site: &Site| {
        let said = client(site, "pgbench", "-n -t 3 postgres");
        assert!(said.contains("actually processed: 3/3"), "{said}");
    };

    let mut left = vec![0, 1, 2];
    while !left.is_empty() {
        // The server's own machine goes first, so that the server moves at least twice.
        let has_it = owner(&site.n1);
        let next = left.iter().position(|at| site.machines()[*at].name() == has_it);
        let at = left.remove(next.unwrap_or(0));
        let machine = site.machines()[at];
        let (name, old_kernel) = (machine.name(), machine.must("uname -r"));
        machine.must(&format!("timeout 380 dunlin drain {name}"));
        assert_ne!(owner(machine), name);
        machine.power_off();
        serves(&site);

        let kernel = match hardware[at].kernel {
            Kernel::Stable => Kernel::Backport,
            Kernel::Backport => Kernel::Stable,
        };
        site.power_on(&name, Hardware { kernel, ..hardware[at] });
        let machine = site.machines()[at];
        assert_ne!(machine.must("uname -r"), old_kernel);
        machine.until(&format!("dunlin drain {name} --undo"));
        machine.until("dunlin status");
        serves(&site);
    }

    writeln!(load.stdin.as_ref().expect("piped")).expect("the script reads");
    let said = String::from_utf8(load.wait_with_output().expect("it ends").stdout).expect("text");
    eprintln!("{said}");
    postgres::saw_no_error(&said);
    assert_eq!(client(&site, "psql", &format!("-tAc '{SUMS}'")), "t\n");
    let checker = postgres::programs().join("pg_amcheck").display().to_string();
    assert_eq!(client(&site, &checker, "--install-missing postgres"), "");
}
