//! One `dunlin reboot --all` gives three machines other versions of libc6 and libssl, while PostgreSQL and nginx serve.

use super::rolling::{DATA, OUTSIDE, client, pack, start_database};
use crate::site::{ALIKE, Machine, Site, images, repository, succeed};
use crate::support::postgres::{self, SUMS};
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const NGINX: &str = "daemon off; worker_processes 2; pid nginx.pid; events {}
    http { access_log access.log; server { listen 443 ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem; return 200; } }";
const VERSIONS: &str = "dpkg-query -W libc6 libssl3t64";
const TURN_WITHIN: Duration = Duration::from_secs(900);

/// Starts a client on the host. It ends when it gets a line.
fn begin(site: &Site, script: &str) -> Child {
    let mut command = site.host.command("bash");
    command
        .args(["-c", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    command.spawn().expect("bash")
}

fn end(client: Child) -> String {
    writeln!(client.stdin.as_ref().expect("piped")).expect("the script reads");
    String::from_utf8(client.wait_with_output().expect("it ends").stdout).expect("text")
}

/// The agent of a machine must not be asked while that shuts down.
fn until_it_restarts(machine: &Machine, asked: Option<&Machine>) {
    let deadline = Instant::now() + TURN_WITHIN;
    while !machine.console().contains("Restarting system") {
        assert!(Instant::now() < deadline, "{} does not reboot", machine.name());
        asked.map(|asked| asked.must("! grep hint reboots"));
        std::thread::sleep(Duration::from_secs(5));
    }
}

#[test]
fn one_command_updates_and_reboots_three_machines_under_postgresql_and_nginx() {
    let mut site = Site::new("update", ALIKE);
    site.add_third(ALIKE[0]);
    let [n1, n2, n3] = site.machines()[..] else {
        panic!("three machines")
    };
    let ([server, data], packages) = (pack(&site), site.workshop.subdir("updates"));
    succeed(
        Command::new(repository().join("scripts/machine-updates"))
            .arg(images())
            .arg(&packages),
    );
    site.host.must(&format!(
        "cd {} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key.pem \
         -out cert.pem && tar rf {} --transform 's,^,root/,' * && tar rf {1} -C / usr/sbin/nginx",
        packages.display(),
        server.display()
    ));
    std::thread::scope(|scope| {
        for machine in [n1, n2, n3] {
            let server = &server;
            scope.spawn(move || {
                machine.put(server, "/root/server.tar");
                machine.must("dpkg -i dunlin.deb && rm dunlin.deb && tar xf server.tar -C / && mkdir /var/lib/nginx");
            });
        }
    });
    site.form_cluster("");
    n3.must(n1.until("dunlin cluster token 2>/dev/null").trim());
    n1.until(&format!("dunlin gateway set {OUTSIDE}"));
    n1.until("dunlin status");

    start_database(&site, &data, "--restart always --copies 2 --volume-size 256M");
    n2.must("mkdir /srv/www && cp *.pem /srv/www");
    n2.write("/srv/www/nginx.conf", NGINX);
    n2.must("dunlin run -d --name web --restart always --cwd / --volume /srv/www -- nginx -p /srv/www -c nginx.conf -e stderr");
    let fetch = format!("curl -ksS --noproxy '*' -m 120 -w '%{{http_code}}\\n' https://{OUTSIDE}/ 2>&1");
    site.host
        .must(&format!("timeout 200 bash -c \"until {fetch}; do sleep 1; done\""));
    n1.until("dunlin status");
    let programs = "dunlin ps --programs --json | grep -E '\"(name|pid|restarts)\"' | sort";
    let (before, old_versions) = (n1.must(programs), n1.must(VERSIONS));
    let browser = begin(&site, &format!("until read -t 1; do {fetch}; done"));
    let load = begin(&site, &postgres::load(OUTSIDE, 1));

    n1.must("dunlin reboot --all --before 'dpkg -i /root/*.deb' >reboots 2>&1 &");
    until_it_restarts(n2, Some(n1));
    until_it_restarts(n3, Some(n1));
    until_it_restarts(n1, None);
    n1.until("timeout 300 dunlin reboot | grep 'all nodes have had their turn'");

    let (pages, transactions) = (end(browser), end(load));
    eprintln!("{} pages\n{transactions}", pages.lines().count());
    assert!(
        pages.lines().count() > 10 && pages.lines().all(|line| line == "200"),
        "{pages}"
    );
    postgres::saw_no_error(&transactions);
    assert_eq!(client(&site, "psql", &format!("-tAc '{SUMS}'")), "t\n");
    assert_eq!(n1.must(programs), before);
    for machine in [n1, n2, n3] {
        let new_versions = machine.must(VERSIONS);
        assert!(
            new_versions.lines().all(|line| !old_versions.contains(line)),
            "{new_versions}"
        );
    }
    let status = n1.must("dunlin status");
    assert!(
        status.contains("an update has replaced") && status.contains(&format!("{DATA} is on n1, with a copy")),
        "{status}"
    );
}
