//! Reads `--volume` and `--tmpfs`.

use crate::volumes::directory;
use dunlin_proto::control::Tmpfs;
use std::path::{Path, PathBuf};

/// One `--volume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub path: String,
    /// Its mount point in a container, if the user has named one.
    pub point: Option<String>,
    pub is_read_only: bool,
    /// How it differs from what a user of podman means.
    pub warning: Option<String>,
}

/// Reads `DIR` or `DIR:PATH[:OPTION,…]`.
pub fn volume(word: &str) -> Result<Volume, String> {
    let Some((source, rest)) = word.split_once(":/") else {
        let (path, point, is_read_only) = (directory(word)?, None, false);
        let warning = word
            .ends_with(":ro")
            .then(|| format!("the volume {path} is writable, and its name ends in :ro\nhint: write DIR:PATH:ro"));
        return Ok(Volume {
            path,
            point,
            is_read_only,
            warning,
        });
    };
    let (point, options) = rest.split_once(':').unwrap_or((rest, "rw"));
    let options = Vec::from_iter(options.split(','));
    // The last two ask for a label of SELinux, of which a container has none.
    if let Some(other) = options.iter().find(|it| !["ro", "rw", "z", "Z"].contains(it)) {
        return Err(format!("a volume has no option {other:?}; it takes ro or rw"));
    }
    if options.contains(&"ro") && options.contains(&"rw") {
        return Err("a volume is either ro or rw".into());
    }
    let (path, point) = (directory(source)?, Some(mount_point(&format!("/{point}"))?));
    let warning = (!source.contains('/') && !source.starts_with('.')).then(|| {
        format!("{source} is the directory {path}, because volumes have no names\nhint: give an absolute path, so that it is the same from every directory")
    });
    Ok(Volume {
        path,
        point,
        is_read_only: options.contains(&"ro"),
        warning,
    })
}

/// Reads `PATH[:OPTION,…]`.
pub fn tmpfs(word: &str) -> Result<Tmpfs, String> {
    let (point, options) = word.split_once(':').unwrap_or((word, "rw"));
    let mut it = Tmpfs {
        point: mount_point(point)?,
        mode: 0o1777,
        owner: (0, 0),
        allows_programs: true,
    };
    for option in options.split(',') {
        let bad = || format!("{option:?} is none of mode=OCTAL, uid=N, gid=N, exec and noexec");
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
            // `run` warns that it has no limit of size.
            ("rw" | "nosuid" | "nodev", "") | ("size", _) => {}
            _ => return Err(bad()),
        }
    }
    Ok(it)
}

/// The same directory always gets the same text.
fn mount_point(path: &str) -> Result<String, String> {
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
    fn a_volume_has_options_and_no_name() {
        let it = volume("/srv/a://data/./:ro,Z").unwrap();
        assert_eq!(
            (&*it.path, it.point.as_deref(), it.is_read_only, it.warning),
            ("/srv/a", Some("/data"), true, None)
        );
        for (word, warns) in [
            ("pgdata:/data", true),
            ("/a:ro", true),
            ("./pgdata:/data", false),
            ("pgdata", false),
        ] {
            assert_eq!(volume(word).unwrap().warning.is_some(), warns, "{word}");
        }
        for bad in ["/a:/", "/a:/b/../c", "/a:/b:", "/a:/b:U", "/a:/b:ro,rw", ":/b"] {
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
        for bad in [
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
