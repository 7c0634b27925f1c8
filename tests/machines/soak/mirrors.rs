//! A mirror on Debian's kernel and under systemd.

use crate::site::{ALIKE, Site};

/// Prints each number when it is synced.
const WRITER: &str =
    "n=$(cat ledger | wc -l); while n=$((n + 1)); do echo $n >>ledger; sync ledger . || exit; echo $n; sleep 0.2; done";

#[test]
fn a_mirror_grows_moves_and_fails_over_between_machines() {
    let mut site = Site::installed("mirror", ALIKE);
    site.add_third(ALIKE[0]);
    let [n1, n2, n3] = site.machines()[..] else {
        panic!("three machines")
    };
    n3.must("dpkg -i dunlin.deb");
    site.form_cluster("");
    n3.must(n1.until("dunlin cluster token 2>/dev/null").trim());
    n1.until("dunlin status");
    for machine in [n1, n2, n3] {
        machine.write("/var/tmp/writer", WRITER);
    }
    let has = |text: &str| format!("dunlin volumes --json | tr -d ' \\n' | grep '{text}'");
    let room = "dunlin run -- df --output=size -m /srv/data | tail -n 1";

    // It chooses a quarter of the free room, and that is to be little.
    n1.must("fallocate -l $(($(df --output=avail -k /var/lib | tail -n 1) - 400000))K /var/lib/filler");
    n1.must(
        "dunlin run -d --name db --restart always --volume /srv/data --copies 2 --cwd /srv/data -- sh /var/tmp/writer",
    );
    let first: u64 = n1.must(room).trim().parse().unwrap();
    n1.must("rm /var/lib/filler; ! touch /srv/data/outside");
    n1.must(&format!(
        "dunlin run -- fallocate -l {}M /srv/data/large",
        first * 82 / 100
    ));
    n1.until(&format!("test $({room}) -gt {}", first * 5 / 4));
    n1.must(&format!("dunlin volumes grow /srv/data 200M && test $({room}) -gt 170"));
    n1.must("dunlin run --snapshot /srv/data -- tar -C /srv/data -c ledger | tar -t | grep ledger");
    n1.must("dunlin volumes scrub /srv/data && dunlin move --tree db n2");
    n3.until(&has("\"copies\":2.*\"node\":\"n2\""));
    n3.must("dunlin inspect db | grep '\"restarts\": 0'");

    let confirmed = n3.must("dunlin logs db | tail -n 1");
    n2.pull_the_plug();
    n3.until(&has("\"copies\":2.*\"node\":\"n[13]\""));
    n3.until(&format!(
        "dunlin run -- sh -c 'test $(wc -l </srv/data/ledger) -gt $(({} + 50))'",
        confirmed.trim()
    ));
    n3.must("dunlin stop db && dunlin run -- sh -c 'cd /srv/data; seq $(wc -l <ledger) | cmp - ledger'");
    n3.must(&format!("test $({room}) -gt 170"));
}
