//! Applies the capabilities that a caller has in its user namespace. See user_namespaces(7).
//!
//! They count only for files whose owner and group are mapped there. The server does not know that namespace.
//! So the client repeats a refused call on such files with those capabilities.

use super::callers::Caller;
use dunlin_files::wire::{FileAnswer, FileCall, NewEntry};
use dunlin_sys::procfs::id_map;
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, Result};

/// CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER and CAP_FSETID.
const OVER_FILES: u64 = 0b1_1111;

/// Makes a call by `ask`.
pub(super) fn ask_with(
    caller: Caller,
    rights: Option<Rights>,
    call: FileCall,
    ask: &mut impl FnMut(Option<Rights>, FileCall) -> Result<FileAnswer>,
) -> Result<FileAnswer> {
    let (Some(nodes), Some(own @ Rights { capabilities: 0, .. })) = (checked_nodes(&call), &rights) else {
        return ask(rights, call);
    };
    // Linux drops this bit without an error.
    let sets_group =
        matches!(&call, FileCall::Change { change, .. } if change.mode.is_some_and(|it| it & Mode::SGID.bits() != 0));
    let result = ask(rights.clone(), call.clone());
    if !matches!(result, Err(Errno::ACCESS | Errno::PERM)) && !sets_group {
        return result;
    }
    if caller.inner_capabilities() & OVER_FILES == 0 {
        return result;
    }
    let [users, groups] = ["uid_map", "gid_map"].map(|name| id_map(&caller.dir(), name).unwrap_or_default());
    // This proves that those maps are not of another user, who has got the TID meanwhile.
    let capabilities = caller.inner_capabilities() & OVER_FILES;
    let maps = |all: &[[u32; 3]], id: u32| {
        all.iter()
            .any(|[_, first, count]| id.checked_sub(*first).is_some_and(|it| it < *count))
    };
    let is_mapped = |node| matches!(ask(None, FileCall::Attributes(node)), Ok(FileAnswer::Node(it)) if maps(&users, it.owner.0) && maps(&groups, it.owner.1));
    if capabilities == 0 || !nodes.into_iter().flatten().all(is_mapped) {
        return result;
    }
    let rights = Some(Rights {
        capabilities,
        ..own.clone()
    });
    match call {
        // The name may have got the file of another owner. After ESTALE, the kernel looks it up and opens that.
        FileCall::Create { at, flags, mode, umask } if !at.name.is_empty() => {
            let flags = flags | OFlags::EXCL.bits();
            ask(rights, FileCall::Create { at, flags, mode, umask })
                .map_err(|it| if it == Errno::EXIST { Errno::STALE } else { it })
        }
        call => ask(rights, call),
    }
}

/// The nodes whose permissions a call needs. This node's kernel checks the owner of a file in a sticky directory.
fn checked_nodes(call: &FileCall) -> Option<[Option<u64>; 2]> {
    use FileCall::{Change, Create, GetExtended, Lookup, Make, Open, Remove, Rename, SetExtended};
    Some(match call {
        Make {
            at,
            what: NewEntry::Link(node),
            ..
        } => [Some(at.parent), Some(*node)],
        Rename { from, to, .. } => [Some(from.parent), Some(to.parent)],
        Lookup(at) | Make { at, .. } | Create { at, .. } | Remove { at, .. } => [Some(at.parent), None],
        Change { node, .. } | Open { node, .. } | GetExtended { node, .. } | SetExtended { node, .. } => {
            [Some(*node), None]
        }
        _ => return None,
    })
}
