//! Finds keys in the session, process and thread keyrings of a process. See keyrings(7).
//!
//! The kernel keeps keys on the node, so a process that has some does not move. Links to the user's own keyrings do not
//! count, because every login has them.

use crate::error::CaptureError;
use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::{Arena, Buffer, Call, Script};

const KEYCTL_DESCRIBE: u64 = 6;
const KEYCTL_READ: u64 = 11;
/// KEY_SPEC_THREAD_KEYRING, KEY_SPEC_PROCESS_KEYRING and KEY_SPEC_SESSION_KEYRING.
const KEYRINGS: [i64; 3] = [-1, -2, -3];
/// Reading a keyring returns an array of key ids of this size.
const KEY_BYTES: usize = 4;
const MAX_LISTED: usize = 64;
const DESCRIPTION_BYTES: usize = 256;

/// Looks for a key of the process, through a stopped thread with a foothold. Returns its description:
/// `type;uid;gid;permissions;name`.
pub fn own(thread: &Stopped, arena: &Arena) -> Result<Option<String>, CaptureError> {
    let mut script = Script::new(arena);
    let read = |keyring: i64| -> (Call, Buffer) {
        let list = script.bytes(&[0; KEY_BYTES * MAX_LISTED]);
        let arguments = [
            KEYCTL_READ,
            keyring as u64,
            list.address,
            (KEY_BYTES * MAX_LISTED) as u64,
        ];
        (script.attempt("keyctl", nr::KEYCTL, &arguments), list)
    };
    let lists = KEYRINGS.map(read);
    let answers = script.run(thread)?;
    let mut keys: Vec<u32> = Vec::new();
    for (call, list) in lists {
        // An error means that there is no such keyring.
        let length = usize::try_from(answers.of(call)).unwrap_or(0);
        let bytes = answers.bytes(list);
        let listed = bytes.as_chunks::<KEY_BYTES>().0.iter().take(length / KEY_BYTES);
        keys.extend(listed.map(|key| u32::from_le_bytes(*key)));
    }
    if keys.is_empty() {
        return Ok(None);
    }
    let mut script = Script::new(arena);
    let describe = |key: &u32| -> (Call, Buffer) {
        let text = script.bytes(&[0; DESCRIPTION_BYTES]);
        let arguments = [KEYCTL_DESCRIBE, u64::from(*key), text.address, DESCRIPTION_BYTES as u64];
        (script.attempt("keyctl", nr::KEYCTL, &arguments), text)
    };
    let texts: Vec<(Call, Buffer)> = keys.iter().map(describe).collect();
    let answers = script.run(thread)?;
    let text = |(call, text): &(Call, Buffer)| {
        let bytes = answers.bytes(*text);
        let text = bytes.split(|b| *b == 0).next().unwrap_or_default();
        (answers.of(*call) > 0).then(|| String::from_utf8_lossy(text).into_owned())
    };
    let own = texts.iter().filter_map(text).find(|text| !is_users(text));
    Ok(own)
}

/// Whether this is one of the two keyrings that the kernel makes for each user.
fn is_users(description: &str) -> bool {
    let name = description.rsplit(';').next().unwrap_or_default();
    description.starts_with("keyring;") && (name.starts_with("_uid.") || name.starts_with("_uid_ses."))
}

/// The obstacle for such a key.
pub fn refused(pid: Pid, description: &str) -> Obstacle {
    let (kind, name) = (description.split(';').next(), description.rsplit(';').next());
    obstacle(
        pid,
        "permission",
        format_args!("process {pid}"),
        format!(
            "it has a key in a keyring of its own: {} ({})",
            name.unwrap_or_default(),
            kind.unwrap_or_default()
        ),
        "keep the process on this node, or have it keep its keys in a file (KRB5CCNAME=FILE:… for Kerberos)",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keyring_of_a_user_is_not_an_obstacle() {
        assert!(is_users("keyring;1000;65534;1f3f0000;_uid.1000"));
        assert!(!is_users("user;1000;1000;3f010000;_uid.1000"));
        assert!(!is_users("keyring;0;0;3f030000;mine"));
        assert!(
            refused(Pid(129), "user;0;0;3f010000;secret")
                .why
                .ends_with(": secret (user)")
        );
    }
}
