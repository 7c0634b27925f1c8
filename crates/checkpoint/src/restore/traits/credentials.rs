//! The calls that give a thread its users, groups and capabilities.

use dunlin_process::image::Traits;
use dunlin_sys::nr;
use dunlin_sys::script::Script;

const PR_SET_KEEPCAPS: u64 = 8;
const PR_CAPBSET_DROP: u64 = 24;
const PR_SET_SECUREBITS: u64 = 28;
const PR_CAP_AMBIENT: u64 = 47;
const PR_CAP_AMBIENT_CLEAR_ALL: u64 = 4;

/// For a thread with the permitted capabilities `has`. In a user namespace it keeps its IDs, because those of `traits` mean others there.
pub(super) fn add_credentials(script: &mut Script<'_>, traits: &Traits, has: u64) {
    const KEEP_CAPS: u32 = 1 << 4;
    let [inheritable, permitted, effective, bounding, ambient] = traits.capabilities;
    script.attempt("prctl", nr::PRCTL, &[PR_SET_KEEPCAPS, 1, 0, 0, 0]);
    for capability in (0..64).filter(|c| bounding & (1 << c) == 0) {
        // The call fails with EINVAL above the last capability that the kernel knows.
        script.attempt("prctl", nr::PRCTL, &[PR_CAPBSET_DROP, capability, 0, 0, 0]);
    }
    if traits.users.is_empty() {
        add_ids(script, traits);
    }
    // A change from root to another user clears the effective set. But the secure bits need CAP_SETPCAP, so raise the
    // set again for now.
    add_capabilities(script, [has, has, inheritable]);
    script.attempt(
        "prctl",
        nr::PRCTL,
        &[PR_SET_SECUREBITS, u64::from(traits.securebits), 0, 0, 0],
    );
    // Any process may change this bit, and it was changed above.
    let keeps = u64::from(traits.securebits & KEEP_CAPS != 0);
    script.attempt("prctl", nr::PRCTL, &[PR_SET_KEEPCAPS, keeps, 0, 0, 0]);
    add_capabilities(script, [effective, permitted, inheritable]);
    // The task may have more ambient capabilities than the process had.
    script.attempt("prctl", nr::PRCTL, &[PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0]);
    for capability in (0..64).filter(|c| ambient & (1 << c) != 0) {
        const RAISE: u64 = 2;
        script.attempt("prctl", nr::PRCTL, &[PR_CAP_AMBIENT, RAISE, capability, 0, 0]);
    }
}

/// The same for a blank that is in the user namespace of its process already. It takes the IDs by which that namespace knows them.
pub(super) fn add_inner_credentials(script: &mut Script<'_>, traits: &Traits, has: u64) {
    /// An ID without a map can only have been inherited. The calls leave it as it is.
    const UNCHANGED: u32 = u32::MAX;
    let Some(namespace) = traits.users.last() else {
        return add_credentials(script, traits, has);
    };
    let group = |id: u32| namespace.group_inside(id).unwrap_or(UNCHANGED);
    let inside = Traits {
        uids: traits.uids.map(|id| namespace.user_inside(id).unwrap_or(UNCHANGED)),
        gids: traits.gids.map(group),
        groups: traits.groups.iter().copied().map(group).collect(),
        users: Vec::new(),
        ..traits.clone()
    };
    add_credentials(script, &inside, has);
}

/// The same for a blank that is about to enter a user namespace. It takes its IDs outside, so they need no map.
pub(super) fn add_outer_credentials(script: &mut Script<'_>, traits: &Traits, has: u64) {
    let outside = Traits {
        capabilities: [0, has, has, u64::MAX, 0],
        securebits: 0,
        users: Vec::new(),
        ..traits.clone()
    };
    add_credentials(script, &outside, has);
}

/// Sets the effective, permitted and inheritable capabilities.
pub(super) fn add_capabilities(script: &mut Script<'_>, sets: [u64; 3]) {
    let header = script.bytes(&[0x2008_0522u32.to_le_bytes(), [0; 4]].concat());
    let halves = |shift: u32| sets.map(|set| ((set >> shift) as u32).to_le_bytes());
    let data = script.bytes(&[halves(0), halves(32)].concat().concat());
    script.attempt("capset", nr::CAPSET, &[header.address, data.address]);
}

fn add_ids(script: &mut Script<'_>, traits: &Traits) {
    let groups: Vec<u8> = traits.groups.iter().flat_map(|g| g.to_le_bytes()).collect();
    let groups = script.bytes(&groups);
    let [ruid, euid, suid, fsuid] = traits.uids.map(u64::from);
    let [rgid, egid, sgid, fsgid] = traits.gids.map(u64::from);
    // A task that already has the right credentials may not be permitted to change them. The result is verified below.
    script.attempt(
        "setgroups",
        nr::SETGROUPS,
        &[traits.groups.len() as u64, groups.address],
    );
    script.attempt("setresgid", nr::SETRESGID, &[rgid, egid, sgid]);
    script.attempt("setresuid", nr::SETRESUID, &[ruid, euid, suid]);
    script.attempt("setfsgid", nr::SETFSGID, &[fsgid]);
    script.attempt("setfsuid", nr::SETFSUID, &[fsuid]);
}
