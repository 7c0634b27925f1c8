//! Reads `--volume` and `--tmpfs`.

use crate::text::plain;
use crate::volumes::directory;
use dunlin_peers::config::parse_size;
use dunlin_proto::containers::NAMED_VOLUMES;
use dunlin_proto::control::Tmpfs;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The last two ask for a label of SELinux, of which a container has none.
const VOLUME_OPTIONS: [&str; 4] = ["ro", "rw", "z", "Z"];

/// One `--volume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub path: String,
    /// Its mount point in a container, if the user has named one.
    pub point: Option<String>,
    pub is_read_only: bool,
}

/// Reads `DIR`, `DIR:PATH[:OPTION,…]` or `NAME:PATH[:OPTION,…]`.
pub fn volume(word: &str) -> Result<Volume, String> {
    let is_option = |option: &str| VOLUME_OPTIONS.contains(&option);
    let Some((source, rest)) = word.split_once(":/") else {
        if let Some((source, options)) = word
            .rsplit_once(':')
            .filter(|(_, options)| options.split(',').all(is_option))
        {
            return Err(format!(
                "only a container's mount takes :{options}\nhint: write {source}:PATH:{options}, with --image"
            ));
        }
        return Ok(Volume {
            path: directory(word)?,
            point: None,
            is_read_only: false,
        });
    };
    let (point, options) = rest.split_once(':').unwrap_or((rest, "rw"));
    let options = Vec::from_iter(options.split(','));
    if let Some(other) = options.iter().find(|option| !is_option(option)) {
        return Err(format!("a volume has no option {other:?}; it takes ro or rw"));
    }
    if options.contains(&"ro") && options.contains(&"rw") {
        return Err("a volume is either ro or rw".into());
    }
    let is_path = source.contains('/') || source.starts_with('.');
    Ok(Volume {
        path: if is_path { directory(source) } else { named(source) }?,
        point: Some(mount_point(&format!("/{point}"))?),
        is_read_only: options.contains(&"ro"),
    })
}

/// The directory of a named volume. The rule for its name is podman's.
fn named(name: &str) -> Result<String, String> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) || !name.chars().all(is_allowed) {
        return Err(format!(
            "a volume's name begins with a letter or a digit, and has only those and _.-\nhint: write ./{name} for a directory"
        ));
    }
    let path = format!("{NAMED_VOLUMES}/{name}");
    match Path::new(name).symlink_metadata() {
        Ok(_) => Err(format!(
            "{name} could mean {}, or the cluster's volume of that name\nhint: write ./{name} for the first, or {path} for the second",
            directory(name)?
        )),
        Err(_) => Ok(path),
    }
}

/// Fails if the mounts do not suit a container, or a plain program.
pub fn check(volumes: &[Volume], tmpfs: &[Tmpfs], has_image: bool) -> Result<(), String> {
    if let Some(Volume { path, .. }) = volumes.iter().find(|volume| volume.point.is_some() != has_image) {
        return Err(match has_image {
            true => format!(
                "--volume {path} could mean that directory of the node, or a new volume at that path\n\
                 hint: write {path}:{path} for the first, or NAME:{path} for the second"
            ),
            false => {
                "a volume has the same path everywhere, but in a container\nhint: name one directory, or add --image"
                    .into()
            }
        });
    }
    let of_volumes = volumes.iter().filter_map(|volume| volume.point.as_ref());
    let mut seen = BTreeSet::new();
    let mut points = of_volumes.chain(tmpfs.iter().map(|tmpfs| &tmpfs.point));
    match points.find(|point| !seen.insert(*point)) {
        Some(point) => Err(format!("{} has two mounts\nhint: name it once", plain(point))),
        None => Ok(()),
    }
}

/// Reads `PATH[:OPTION,…]`.
pub fn tmpfs(word: &str) -> Result<Tmpfs, String> {
    let (point, options) = word.split_once(':').unwrap_or((word, "rw"));
    let mut it = Tmpfs {
        point: mount_point(point)?,
        mode: 0o1777,
        owner: (0, 0),
        allows_programs: true,
        size_bytes: None,
        copies_up: true,
    };
    for option in options.split(',') {
        let bad = || format!("{option:?} is none of size=SIZE, mode=OCTAL, uid=N, gid=N, exec, noexec and notmpcopyup");
        let number = |text, radix, most| {
            u32::from_str_radix(text, radix)
                .ok()
                .filter(|it| *it <= most)
                .ok_or_else(bad)
        };
        match option.split_once('=').unwrap_or((option, "")) {
            ("mode", mode) => it.mode = number(mode, 8, 0o7777)?,
            ("uid", uid) => it.owner.0 = number(uid, 10, u32::MAX - 1)?,
            ("gid", gid) => it.owner.1 = number(gid, 10, u32::MAX - 1)?,
            ("exec" | "noexec", "") => it.allows_programs = option == "exec",
            ("tmpcopyup" | "notmpcopyup", "") => it.copies_up = option == "tmpcopyup",
            ("size", size) => it.size_bytes = Some(parse_size(size)?),
            ("rw" | "nosuid" | "nodev", "") => {}
            _ => return Err(bad()),
        }
    }
    Ok(it)
}

/// The same directory always gets the same text.
pub(super) fn mount_point(path: &str) -> Result<String, String> {
    let whole = PathBuf::from_iter(Path::new(path).components());
    match whole.is_absolute() && whole.parent().is_some() && whole.iter().all(|it| it != "..") {
        true => Ok(whole.to_string_lossy().into()),
        false => Err("PATH must name a directory below /, without ..".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_a_path_or_a_name() {
        let found = volume("/srv/a://data/./:ro,Z").unwrap();
        assert_eq!(
            (&*found.path, found.point.as_deref(), found.is_read_only),
            ("/srv/a", Some("/data"), true)
        );
        let beside = directory("pgdata").unwrap();
        for (word, path) in [
            ("pgdata:/data", "/var/lib/dunlin-volumes/pgdata"),
            ("./pgdata:/data", &beside),
            ("pgdata", &beside),
        ] {
            assert_eq!(volume(word).unwrap().path, path, "{word}");
        }
        let of_points = ["/a:/", "/a:/b/../c", "/a:/b:", "/a:/b:U", "/a:/b:ro,rw"];
        for bad in of_points
            .into_iter()
            .chain([":/b", "-a:/b", "a b:/b", "/a:ro", "/a:ro,Z"])
        {
            assert!(volume(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_tmpfs_has_the_options_of_podman() {
        let it = tmpfs("/run/:rw,noexec,size=64m,mode=750,uid=7").unwrap();
        assert_eq!(
            (&*it.point, it.mode, it.owner, it.allows_programs),
            ("/run", 0o750, (7, 0), false)
        );
        assert_eq!((it.size_bytes, it.copies_up), (Some(64 << 20), true));
        assert!(!tmpfs("/run:notmpcopyup").unwrap().copies_up);
        for bad in [
            "/run:size=much",
            "",
            "run",
            "/",
            "/run:mode=9",
            "/run:uid=4294967295",
            "/run:ro",
            "/run:suid",
        ] {
            assert!(tmpfs(bad).is_err(), "{bad}");
        }
    }
}
