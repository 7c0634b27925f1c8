//! Restores as many privileges as possible to a task that is about to become a surrogate.
//!
//! A task becomes a surrogate by execve(2), which may drop capabilities and the saved user and group. If the process
//! returns into this task, it needs them again. The task regains no more than its own credentials permit. If a process
//! would lose something nevertheless, it returns into a new task ([`are_regained`]).

use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::{Options, Stopped};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;

const PR_CAP_AMBIENT: u64 = 47;
const PR_CAP_AMBIENT_RAISE: u64 = 2;
const VERSION: u32 = 0x2008_0522;
const PR_GET_SECUREBITS: u64 = 27;
const KEEP: u64 = u32::MAX as u64;
pub(crate) const CAP_SETGID: u64 = 1 << 6;
pub(crate) const CAP_SETUID: u64 = 1 << 7;
/// Its bit in a set of capabilities.
pub const CAP_SYS_ADMIN: u64 = 1 << 21;
/// Root's programs get no capabilities by execve(2). See "The securebits flags" in capabilities(7).
const SECBIT_NOROOT: u64 = 1;
const SECBIT_NO_CAP_AMBIENT_RAISE: u64 = 1 << 6;

/// Whether a process would get all its privileges back if it left a surrogate behind and returned into it.
///
/// The computation follows [`regain`] and then "Transformation of capabilities during execve()" in capabilities(7).
pub fn are_regained(status: &Status, securebits: u32) -> bool {
    let [inheritable, permitted, _, bounding, _] = status.capabilities;
    let bits = u64::from(securebits);
    let [_, effective_user, ..] = status.uids;
    let becomes_root = status.uids[..3].contains(&0) || permitted & CAP_SETUID != 0;
    let regained = if becomes_root && bits & SECBIT_NOROOT == 0 {
        inheritable | bounding
    } else if bits & SECBIT_NO_CAP_AMBIENT_RAISE == 0 {
        permitted & (inheritable | bounding)
    } else {
        0
    };
    let real_or = |ids: &[u32; 4], effective| [ids[0], effective].contains(&ids[2]);
    let user = if becomes_root { 0 } else { effective_user };
    permitted & !regained == 0
        && (regained & CAP_SETUID != 0 || real_or(&status.uids, user))
        && (regained & CAP_SETGID != 0 || real_or(&status.gids, status.gids[1]))
}

/// Whether the surrogate of a process could make namespaces.
pub fn may_unshare(status: &Status) -> bool {
    status.capabilities[1] & CAP_SYS_ADMIN != 0
}

/// Gives a stopped task, which is about to execute the surrogate program, all privileges that its credentials permit.
/// `at` is the address of a `syscall` instruction in the task. `place` is the address of 64 bytes that may be
/// overwritten.
///
/// For an ordinary user, and for root with `SECBIT_NOROOT`, execve(2) keeps only the ambient capabilities. So all
/// permitted capabilities are made ambient.
pub fn regain(thread: &Stopped, at: u64, place: u64) -> io::Result<()> {
    let dir = ProcDir::process(thread.tid());
    // The program's own filters must not judge these calls.
    thread
        .set_options(Options {
            suspend_seccomp: true,
            follow: true,
            ..Options::default()
        })
        .map_err(io::Error::other)?;
    let status = dir.status().map_err(io::Error::other)?;
    let [inheritable, permitted, _, bounding, _] = status.capabilities;
    let is_root = status.uids[..3].contains(&0) && {
        let asked = [PR_GET_SECUREBITS, 0, 0, 0, 0, 0];
        let bits = thread.inject(at, nr::PRCTL, asked).map_err(io::Error::other)?;
        bits as u64 & SECBIT_NOROOT == 0
    };
    if permitted != 0 && !is_root {
        // A capability that is neither inheritable nor in the bounding set cannot become ambient. With one of them,
        // capset(2) would fail for all.
        let kept = permitted & (inheritable | bounding);
        let halves = |shift: u32| [permitted, permitted, kept].map(|set| ((set >> shift) as u32).to_le_bytes());
        let sets = [halves(0), halves(32)].concat().concat();
        OpenOptions::new()
            .write(true)
            .open(dir.path("mem"))?
            .write_all_at(&[&VERSION.to_le_bytes()[..], &[0; 4], &sets].concat(), place)?;
        let call = |number, arguments| thread.inject(at, number, arguments).map_err(io::Error::other);
        call(nr::CAPSET, [place, place + 8, 0, 0, 0, 0])?;
        for capability in (0..64).filter(|c| kept & (1 << c) != 0) {
            call(nr::PRCTL, [PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, capability, 0, 0, 0])?;
        }
    }
    let root = [KEEP, 0, KEEP, 0, 0, 0];
    thread.inject(at, nr::SETRESUID, root).map_err(io::Error::other)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: u64 = 0x1ff_ffff_ffff;

    fn status(uids: [u32; 4], [inheritable, permitted, bounding]: [u64; 3]) -> Status {
        let text = format!(
            "State:\tS\nUid:\t{}\t{}\t{}\t{}\nGid:\t5\t5\t5\t5\nCapInh:\t{inheritable:x}\nCapPrm:\t{permitted:x}\n\
             CapEff:\t{permitted:x}\nCapBnd:\t{bounding:x}\nCapAmb:\t0\n",
            uids[0], uids[1], uids[2], uids[3]
        );
        Status::parse(&text).unwrap()
    }

    #[test]
    fn a_process_regains_its_credentials_on_return() {
        assert!(are_regained(&status([0; 4], [0, ALL, ALL]), 0));
        assert!(are_regained(&status([1000; 4], [0, 0, ALL]), 0));
        // Root has taken on an ordinary user for a while, as sshd does.
        assert!(are_regained(&status([0, 33, 0, 33], [0, ALL, ALL]), 0));
        // A set-user-ID program that has switched to its real user.
        assert!(!are_regained(&status([1000, 1000, 33, 1000], [0, 0, ALL]), 0));
        assert!(are_regained(&status([0; 4], [0, ALL, ALL]), 1));
    }

    #[test]
    fn a_capability_beyond_the_bounding_set_would_be_lost() {
        let raw = 1 << 13;
        assert!(!are_regained(&status([0; 4], [0, ALL, ALL & !raw]), 0));
        assert!(are_regained(&status([0; 4], [raw, ALL, ALL & !raw]), 0));
    }
}
