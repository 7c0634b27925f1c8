//! The installed PostgreSQL, and its load.

/// Whether the accounts of pgbench agree.
pub const SUMS: &str = "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)
        and (select sum(tbalance) from pgbench_tellers) = (select sum(bbalance) from pgbench_branches)
        and (select sum(abalance) from pgbench_accounts) = (select sum(bbalance) from pgbench_branches)";

/// The directory that has the programs of the installed PostgreSQL.
pub fn programs() -> std::path::PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").expect("scripts/prepare installs postgresql");
    let newest = versions.flatten().map(|version| version.path().join("bin")).max();
    newest.expect("a version of postgresql")
}

/// A script that runs pgbench with two clients, at `rate` transactions in a second. After a line of input, it prints
/// the exit code and the report in one line.
pub fn load(address: &str, rate: u32) -> String {
    // SIGALRM ends the time of pgbench. It fails if a client has lost its connection.
    format!(
        "said=$(mktemp); pgbench -h {address} -U postgres -n -c 2 -R {rate} -T 10000 postgres >$said 2>&1 & read _
         kill -ALRM $!; wait $!; echo $? $(cat $said); rm $said"
    )
}

/// Checks the line of [`load`].
#[track_caller]
pub fn saw_no_error(said: &str) {
    let is_clean = said.starts_with("0 ") && said.contains("number of failed transactions: 0 ");
    assert!(is_clean, "{said}");
}
