//! Finds a user in the /etc/passwd and /etc/group of an image or a container. Those files are hostile.

use crate::inside;
use dunlin_proto::problem::Problem;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, ErrorKind, Read};

const MAX_BYTES: u64 = 16 << 20;

/// The names are those of the OCI runtime specification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    pub uid: u32,
    pub gid: u32,
    #[serde(default, rename = "additionalGids")]
    pub groups: Vec<u32>,
}

/// `wanted` is `USER[:GROUP]`, by names or numbers. An empty one is root.
pub(crate) fn resolve(root: &File, wanted: &str) -> io::Result<User> {
    find(&read(root, "/etc/passwd")?, &read(root, "/etc/group")?, wanted)
}

fn read(root: &File, path: &str) -> io::Result<String> {
    let found = match inside::open(root, path, OFlags::PATH) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(String::new());
        }
        found => found?,
    };
    // To open a device or a named pipe has effects.
    if !found.metadata()?.is_file() {
        return Err(Problem::new(format!("its {path} is no regular file"), "do not trust this image").into());
    }
    let mut bytes = Vec::new();
    File::open(inside::path_of(&found))?
        .take(MAX_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into())
}

/// The lines that have a name, a number and one more field. That is the group of a user, or the members of a group.
fn entries(text: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        Some((fields.next()?, id(fields.nth(1)?)?, fields.next().unwrap_or_default()))
    })
}

/// setresuid(2) takes the highest number for "no change", which would leave root.
fn id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|it| *it != u32::MAX)
}

fn find(passwd: &str, groups: &str, wanted: &str) -> io::Result<User> {
    let (user, group) = wanted.split_once(':').unwrap_or((wanted, ""));
    let user = if user.is_empty() { "0" } else { user };
    let unknown = |kind: &str, name: &str, file: &str| {
        Problem::new(
            format!("the image has no {kind} {name:.64}"),
            format!("name one of its /etc/{file}, or give a number"),
        )
    };
    let entry = entries(passwd).find(|(name, uid, _)| id(user).map_or(*name == user, |it| it == *uid));
    let uid = entry.map(|it| it.1).or(id(user));
    let uid = uid.ok_or_else(|| unknown("user", user, "passwd"))?;
    if !group.is_empty() {
        let gid = id(group).or_else(|| entries(groups).find(|it| it.0 == group).map(|it| it.1));
        let (gid, groups) = (gid.ok_or_else(|| unknown("group", group, "group"))?, Vec::new());
        return Ok(User { uid, gid, groups });
    }
    let has_user = |members: &str| entry.is_some_and(|(name, ..)| members.split(',').any(|it| it == name));
    Ok(User {
        uid,
        gid: entry.and_then(|it| id(it.2)).unwrap_or(0),
        groups: entries(groups).filter(|it| has_user(it.2)).map(|it| it.1).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_groups_are_found_by_names_and_numbers() {
        let passwd = "# comment\nroot:x:0:0::/root:/bin/sh\napp:x:999:998::/data:/bin/sh\nbad:x:4294967295:1::/:\n";
        let groups = "root:x:0:\nmail:x:8:other,app\nwheel:x:10:root\nshort:x:11\n";
        let of = |wanted| find(passwd, groups, wanted).map(|it| (it.uid, it.gid, it.groups));
        for (wanted, user) in [
            ("", (0, 0, vec![10])),
            ("app", (999, 998, vec![8])),
            ("999", (999, 998, vec![8])),
            ("app:short", (999, 11, vec![])),
            ("77", (77, 0, vec![])),
            ("77:78", (77, 78, vec![])),
        ] {
            assert_eq!(of(wanted).unwrap(), user, "{wanted}");
        }
        for wanted in ["nobody", "app:none", "bad", "4294967295", "-1"] {
            assert!(
                of(wanted).unwrap_err().to_string().contains("the image has no"),
                "{wanted}"
            );
        }
    }
}
