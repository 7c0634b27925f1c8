//! A single server gets a new kernel under its programs.

use crate::site::{ALIKE, Hardware, Kernel, Site};

/// It keeps a transaction of redis open until /tmp/go exists. redis-cli would give up during the minutes of an emulated boot.
const CLIENT: &str = "(echo multi; echo incr turns; until [ -e /tmp/go ]; do sleep 1; done; echo incr turns; echo exec) | \
    socat -t 900 - TCP:10.99.0.10:6379 >/tmp/answers 2>&1 &";

#[test]
fn programs_and_a_connection_outlast_a_reboot_into_another_kernel() {
    let mut site = Site::installed("sleep", ALIKE);
    site.install_program("unlike.c");
    // The second machine is a client, and no node.
    site.n1.must("dunlin cluster init");
    site.n1.until("dunlin gateway set 10.99.0.10");
    let redis = "redis-server --save '' --protected-mode no --unixsocket /run/cache/socket";
    site.n1.must(&format!(
        "mkdir /run/cache && dunlin run -d --cwd / --name cache --restart always -- {redis}"
    ));
    site.n1
        .must("dunlin run -d --cwd / --name checker -- unlike /never slowly");
    site.n1.until("dunlin logs checker | grep ^round");
    site.n2
        .until("timeout 20 redis-cli -h 10.99.0.10 set turns 40 | grep OK");
    site.n2.must(CLIENT);
    site.n2.until("grep QUEUED /tmp/answers");
    let kernel = site.n1.must("uname -r");

    site.n1.must("dunlin hibernate --all");
    let rounds = site.n1.must("dunlin logs checker | grep -c ^round");
    site.n1.power_off();
    site.n2.must("touch /tmp/go");
    let upgraded = Hardware {
        kernel: Kernel::Backport,
        ..ALIKE[0]
    };
    site.power_on("n1", upgraded);

    assert_ne!(site.n1.must("uname -r"), kernel);
    let answers = site
        .n2
        .until("! pgrep -x socat >/dev/null && xargs </tmp/answers | tr -d '\\r'");
    assert_eq!(answers, "+OK +QUEUED +QUEUED *2 :41 :42\n");
    assert_eq!(
        site.n1
            .must("dunlin run --cwd / -- redis-cli -s /run/cache/socket get turns"),
        "42\n"
    );
    site.n1.until(&format!(
        "test $(dunlin logs checker | grep -c ^round) -gt $(({} + 2))",
        rounds.trim()
    ));
    let log = site.n1.must("dunlin logs checker");
    assert!(!log.contains("unlike.c"), "{log}");
}

/// Counts in its heap, once a second.
const COUNTER: &str = "class Counter { public static void main(String[] all) throws Exception {
    var seen = new java.util.ArrayList<byte[]>();
    while (seen.add(new byte[4096])) { System.out.println(seen.size()); Thread.sleep(1000); } } }";

/// It needs the packages that `scripts/soak machines` adds to the image.
#[test]
fn postgres_a_jvm_and_tmux_outlast_a_reboot_into_another_kernel() {
    let mut site = Site::installed("sleep-servers", ALIKE);
    site.n1.must("dunlin cluster init");
    site.n1.until("dunlin gateway set 10.99.0.10");
    site.n1.write("/var/tmp/Counter.java", COUNTER);
    let postgres = "setpriv --reuid postgres --regid postgres --init-groups /usr/lib/postgresql/*/bin/postgres";
    let settings = "--config-file=$(echo /etc/postgresql/*/main/postgresql.conf) -h '*' -c ssl=off";
    site.n1.must(&format!(
        "echo 'host all all all trust' | tee /etc/postgresql/*/main/pg_hba.conf
        dunlin run -d --cwd / --name db -- {postgres} {settings}
        dunlin run -d --cwd / --name jvm -- java /var/tmp/Counter.java
        dunlin run -d --cwd / --name tmux -- tmux -D"
    ));
    let tmux = "dunlin run --cwd / -- tmux -N";
    site.n1.until(&format!("{tmux} new -d sh"));
    site.n1.must(&format!("{tmux} send-keys bird=dunlin Enter"));
    site.n1.until("dunlin logs jvm | grep -x 2");
    site.n2.until("pg_isready -h 10.99.0.10");
    site.n2.must(
        "(echo 'begin; create table kept as select 42; select 1;'; until [ -e /tmp/go ]; do sleep 1; done; echo 'commit; table kept;') |
            psql -h 10.99.0.10 -U postgres -tA >/tmp/answers 2>&1 &",
    );
    site.n2.until("grep -x 1 /tmp/answers");
    let kernel = site.n1.must("uname -r");

    site.n1.must("dunlin hibernate --all");
    let count: u32 = site.n1.must("dunlin logs jvm | tail -n 1").trim().parse().unwrap();
    site.n1.power_off();
    let upgraded = Hardware {
        kernel: Kernel::Backport,
        ..ALIKE[0]
    };
    site.power_on("n1", upgraded);
    site.n2.must("touch /tmp/go");

    assert_ne!(site.n1.must("uname -r"), kernel);
    let answers = site.n2.until("! pgrep -x psql >/dev/null && xargs </tmp/answers");
    assert_eq!(answers, "BEGIN SELECT 1 1 COMMIT 42\n");
    site.n1.until(&format!("dunlin logs jvm | grep -x {}", count + 3));
    assert_eq!(site.n1.must("dunlin logs jvm | grep -cx 1"), "1\n");
    site.n1.until(&format!("{tmux} send-keys 'echo it is a $bird' Enter"));
    site.n1
        .until(&format!("{tmux} capture-pane -p | grep 'it is a dunlin'"));
}
