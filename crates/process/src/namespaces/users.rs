//! User namespaces. All IDs here are those of the machine, as in the credentials of a process.

use super::Made;
use dunlin_sys::namespace::users;
use dunlin_sys::procfs::{ProcDir, id_map};
use serde::{Deserialize, Serialize};
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const LIMITS: &str = "/proc/sys/user";
const MAPS: [&str; 3] = ["uid_map", "gid_map", "projid_map"];

/// A user namespace that moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespace {
    /// Identifies it within the move.
    pub id: u64,
    creator: u32,
    /// Each of [`MAPS`] has ranges: the first ID inside, the first outside, and their number.
    maps: [Vec<[u32; 3]>; 3],
    denies_groups: bool,
    /// The files of [`LIMITS`] that were lowered.
    limits: Vec<(String, i32)>,
}

impl UserNamespace {
    /// Reads a namespace and its ancestors but for the machine's, the outermost first.
    pub(crate) fn read_all(mut file: File) -> io::Result<Vec<UserNamespace>> {
        let (machines, mut all) = (fs::metadata("/proc/self/ns/user")?.ino(), Vec::new());
        while file.metadata()?.ino() != machines {
            all.insert(0, UserNamespace::read(&file)?);
            file = users::owner_of(&file)?;
        }
        Ok(all)
    }

    fn read(file: &File) -> io::Result<UserNamespace> {
        let names = Vec::from_iter(fs::read_dir(LIMITS)?.filter_map(|it| it.ok()?.file_name().into_string().ok()));
        let paths: Result<Vec<_>, _> = names
            .iter()
            .map(|name| CString::new(format!("{LIMITS}/{name}")))
            .collect();
        users::visit(file, &paths?, |member, files| {
            let mut limits = Vec::new();
            for (name, file) in names.into_iter().zip(files) {
                limits.extend(
                    io::read_to_string(file)?
                        .trim()
                        .parse()
                        .ok()
                        .filter(|it| *it != i32::MAX)
                        .map(|it| (name, it)),
                );
            }
            let [user_map, group_map, project_map] = MAPS.map(|name| id_map(member, name));
            Ok(UserNamespace {
                id: file.metadata()?.ino(),
                creator: users::creator_of(file)?,
                maps: [user_map?, group_map?, project_map?],
                denies_groups: member.text("setgroups")?.starts_with("deny"),
                limits,
            })
        })
    }

    /// Makes those of a process that do not exist yet, without their limits.
    pub fn make_all(all: &[UserNamespace], made: &mut Made) -> io::Result<()> {
        for (own, parent) in all.iter().zip([None].into_iter().chain(all.iter().map(Some))) {
            if !made.contains_key(&own.id) {
                made.insert(own.id, own.make(parent, made)?);
            }
        }
        Ok(())
    }

    fn make(&self, parent: Option<&UserNamespace>, made: &Made) -> io::Result<File> {
        let above = parent.and_then(|it| made.get(&it.id));
        let seen = |map, id| {
            parent
                .map_or(Some(id), |it| it.inside(map, id))
                .ok_or(io::ErrorKind::InvalidData)
        };
        let group = parent.and_then(|it| it.maps[1].first()).map_or(0, |range| range[0]);
        let file = users::make(above, (seen(0, self.creator)?, group))?;
        users::visit(&file, &[], |member, _| {
            if self.denies_groups {
                fs::write(member.path("setgroups"), "deny")?;
            }
            for (map, ranges) in self.maps.iter().enumerate().filter(|it| !it.1.is_empty()) {
                let lines = ranges
                    .iter()
                    .map(|[inside, outside, count]| Ok(format!("{inside} {} {count}\n", seen(map, *outside)?)));
                users::write(above, &member.path(MAPS[map]), &lines.collect::<io::Result<String>>()?)?;
            }
            Ok(())
        })?;
        Ok(file)
    }

    /// The number by which its members know a user of the machine.
    pub fn user_inside(&self, id: u32) -> Option<u32> {
        self.inside(0, id)
    }

    /// The same for a group.
    pub fn group_inside(&self, id: u32) -> Option<u32> {
        self.inside(1, id)
    }

    fn inside(&self, map: usize, id: u32) -> Option<u32> {
        self.maps[map]
            .iter()
            .find_map(|[inside, outside, count]| inside.checked_add(id.checked_sub(*outside).filter(|it| it < count)?))
    }

    /// The limits could forbid the other namespaces of the move, so they come last.
    pub fn limit(&self, made: &Made) -> io::Result<()> {
        self.limits.iter().try_for_each(|(name, value)| {
            let own = made
                .get(&self.id)
                .filter(|_| !name.contains('/'))
                .ok_or(io::ErrorKind::InvalidData)?;
            users::write(Some(own), &Path::new(LIMITS).join(name), &value.to_string())
        })
    }
}

/// Whether a process is in this user namespace, and has one of these capabilities or could get it.
pub fn may_have(host: i32, users: u64, capabilities: u64) -> bool {
    let dir = ProcDir::process(host);
    fs::metadata(dir.path("ns/user")).is_ok_and(|it| it.ino() == users)
        && dir.status().is_ok_and(|it| {
            (it.capabilities[1] | if it.no_new_privs { 0 } else { it.capabilities[3] }) & capabilities != 0
        })
}
