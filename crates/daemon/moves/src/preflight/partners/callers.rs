//! Finds the listeners that the recent local calls of programs would reach now.

use super::Partners;
use dunlin_proto::ids::Pid;
use dunlin_sys::localhost::Callee;
use dunlin_sys::procfs::{ProcDir, unix_listeners};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Sessions, each with the inode of a listener that it has called.
pub(super) fn recent(partners: &Partners) -> io::Result<BTreeSet<(Pid, u64)>> {
    let (mut callers, mut found) = (BTreeMap::<Callee, Vec<Pid>>::new(), BTreeSet::new());
    for call in partners.relays.local_calls()? {
        callers.entry(call.callee).or_default().push(Pid(call.session));
    }
    if callers.is_empty() {
        return Ok(found);
    }
    let table = ProcDir::process(partners.nest.init_pid()).bytes("net/unix")?;
    let unix = Vec::from_iter(unix_listeners(&table));
    for (callee, sessions) in callers {
        let listeners = match callee {
            Callee::Tcp(address) => Vec::from_iter(partners.relays.listener_at(address)?.map(|it| it.inode.into())),
            Callee::Unix(name) => unix.iter().filter(|it| may_reach(&name, it.1)).map(|it| it.0).collect(),
        };
        found.extend(
            listeners
                .into_iter()
                .flat_map(|inode| sessions.iter().map(move |it| (*it, inode))),
        );
    }
    Ok(found)
}

/// Only the last parts of paths are compared, because either may be relative, or lead through a link such as /var/run. Some
/// servers bind a longer name, and rename it. A wrong match only makes two programs move together.
fn may_reach(called: &[u8], bound: &[u8]) -> bool {
    fn last(path: &[u8]) -> &[u8] {
        path.rsplit(|it| *it == b'/').next().unwrap_or_default()
    }
    match (called, bound) {
        ([0, called @ ..], [b'@', bound @ ..]) => bound.starts_with(called),
        // glibc calls this for each lookup of a user.
        (b"/var/run/nscd/socket", _) => called == bound,
        _ => matches!(last(bound).strip_prefix(last(called)), Some([] | [b'.', ..])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_by_their_last_parts() {
        assert!(may_reach(b"/var/run/supervisor.sock", b"/run/supervisor.sock.129"));
        assert!(may_reach(b"\0bus", b"@bus") && may_reach(b"door", b"/tmp/door"));
        assert!(!may_reach(b"/tmp/door", b"/tmp/door2") && !may_reach(b"/var/run/nscd/socket", b"/tmp/socket"));
    }
}
