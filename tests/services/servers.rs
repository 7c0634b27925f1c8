//! Debian's servers end in order behind a wrapper script that passes no signal on.

use crate::support::commands::{must, start};
use crate::support::{postgres, until};
use dunlin_lab::{Lab, Options};

/// Runs a client in the cluster. `None` if it fails.
fn client(lab: &Lab, script: &str) -> Option<String> {
    let output = lab.dunlin(&["--node", "n1", "run", "--cwd", "/", "--", "sh", "-ec", script]);
    let said = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| said.trim().into())
}

/// Takes a server through a restart, a replacement, the death of its wrapper, and a stop. `count` adds one to a number that
/// the server keeps, and prints that.
fn cycle(lab: &Lab, server: &str, [answers, count]: [&str; 2]) {
    let wrapper = format!("{server}; echo the server has ended");
    let mut flags = vec!["--name", "server", "--restart", "always", "--replace"];
    flags.extend(["--volume", "/srv/data", "--cwd", "/srv/data"]);
    let mut expected = 0;
    let mut goes_on = || {
        until("the server answers", || client(lab, answers).is_some());
        expected += 1;
        assert_eq!(client(lab, count), Some(expected.to_string()));
        Vec::from_iter(lab.ps().iter().map(|row| row.pid))
    };
    let are_gone = |old: &[_]| lab.ps().iter().all(|row| !old.contains(&row.pid));

    start(lab, "n1", &flags, &wrapper);
    let old = goes_on();
    must(lab, &["restart", "server"]);
    assert!(are_gone(&old));
    let old = goes_on();
    let first = start(lab, "n1", &flags, &wrapper);
    assert!(are_gone(&old));
    let old = goes_on();
    lab.kill(first, 9);
    super::next(lab, "server", first);
    assert!(are_gone(&old));
    goes_on();
    let stopped = lab.dunlin(&["stop", "server"]);
    assert!(stopped.status.success() && stopped.stderr.is_empty(), "{stopped:?}");
    assert!(lab.ps().is_empty(), "{:?}", lab.ps());
}

#[test]
fn redis_saves_at_each_end() {
    let lab = Lab::up("wrapped-redis", &Options::default());
    // With its default settings, it writes nothing within the first hour unless it gets SIGTERM.
    cycle(
        &lab,
        "redis-server",
        ["redis-cli ping | grep PONG", "redis-cli incr ends"],
    );
}

#[test]
fn nginx_ends_with_its_workers_also_as_a_daemon() {
    let lab = Lab::up("wrapped-nginx", &Options::default());
    let get = "bash -c 'exec 3<>/dev/tcp/127.0.0.1/80; printf \"GET / HTTP/1.0\\r\\n\\r\\n\" >&3; grep -q ^HTTP <&3'";
    let count = "wc -l </srv/data/starts";
    cycle(&lab, "/usr/sbin/nginx && echo >>starts && sleep 1000", [get, count]);
}

#[test]
fn postgresql_needs_no_recovery() {
    let lab = Lab::up("wrapped-pg", &Options::default());
    let programs = postgres::programs().display().to_string();
    let user = "setpriv --reuid=postgres --regid=postgres --clear-groups";
    let server = format!(
        "[ -e db ] || {{ install -d -o postgres db; {user} {programs}/initdb -D /srv/data/db --no-sync -A trust; }}
         {user} {programs}/postgres -D /srv/data/db -k ''"
    );
    let psql = "psql -h 127.0.0.1 -U postgres -qAt";
    // A recovery empties an unlogged table.
    let count = format!(
        "{psql} -c 'create unlogged table if not exists ends ()' -c 'insert into ends default values' \
                -c 'select count(*) from ends'"
    );
    cycle(&lab, &server, [&format!("{psql} -c 'select 1'"), &count]);
}
