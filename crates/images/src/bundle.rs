//! The directory of a container, and its configuration for crun.

use crate::confinement::{CAPABILITIES, SeccompFilter};
use crate::store::Store;
use crate::stored::{self, Image, Process, ROOT};
use dunlin_proto::containers::{ContainerId, MASKED_PATHS, READ_ONLY_PATHS};
use dunlin_proto::control::RunSpec;
use dunlin_proto::ids::Pid;
use dunlin_proto::problem::Problem;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

const DESCRIPTION: &str = "container.json";
/// The container's /dev/shm.
const SHM: &str = "shm";

/// What a container was made with.
#[derive(Debug, Serialize, Deserialize)]
pub struct Bundle {
    id: ContainerId,
    /// The id of its image.
    #[serde(default)]
    pub image: String,
    process: Process,
    /// The mount point of each volume, and its path in the nest.
    volumes: Vec<(String, String)>,
}

/// The directory of a container. `nest` is a path to the nest's root directory.
pub fn directory(nest: &Path, id: ContainerId) -> PathBuf {
    nest.join(id.directory().trim_start_matches('/'))
}

impl Bundle {
    /// Makes the directory of a container. The caller removes it after an error.
    pub fn make(
        nest: &Path,
        id: ContainerId,
        (store, image): (&Store, &Image),
        spec: &RunSpec,
        points: &[String],
    ) -> io::Result<Bundle> {
        let volumes = Vec::from_iter(points.iter().cloned().zip(spec.volumes.iter().cloned()));
        let mut bundle = Bundle {
            id,
            image: image.id.clone(),
            process: image.process.clone(),
            volumes,
        };
        bundle.volumes.sort();
        bundle.change(spec, &image.entry_point)?;
        let path = directory(nest, id);
        DirBuilder::new().recursive(true).mode(0o700).create(path.join(SHM))?;
        fs::set_permissions(path.join(SHM), Permissions::from_mode(0o1777))?;
        store.copy(image, &path)?;
        let root = File::open(path.join(ROOT))?;
        copy_names(&File::open(nest)?, &root)?;
        stored::write(&path.join(DESCRIPTION), &bundle)?;
        // A service starts from these files after a power cut.
        spec.restart.map(|_| rustix::fs::syncfs(root)).transpose()?;
        Ok(bundle)
    }

    /// Reads what [`Bundle::make`] has stored.
    pub fn open(nest: &Path, id: ContainerId) -> io::Result<Bundle> {
        stored::read(&directory(nest, id).join(DESCRIPTION))
    }

    /// The program and its arguments.
    pub fn argv(&self) -> Vec<Vec<u8>> {
        self.process.args.iter().map(|it| it.clone().into()).collect()
    }

    /// Takes the command, the variables and the directory of a run, as far as that has any.
    pub fn change(&mut self, spec: &RunSpec, entry_point: &[String]) -> io::Result<()> {
        let Process { args, env, cwd, .. } = &mut self.process;
        if !spec.argv.is_empty() {
            *args = [entry_point, &texts(&spec.argv)?].concat();
        }
        if !spec.cwd.is_empty() {
            *cwd = text(&spec.cwd)?;
        }
        for variable in texts(&spec.env)? {
            env.retain(|old| old.split('=').next() != variable.split('=').next());
            env.push(variable);
        }
        match args.is_empty() {
            true => Err(io::Error::other(Problem::new(
                "the image names no program",
                "add -- CMD",
            ))),
            false => Ok(()),
        }
    }

    /// The text of config.json. With `first`, the program joins the namespaces of that process, and gets equal mounts.
    pub fn configuration(
        &self,
        first: Option<Pid>,
        profile: Option<&str>,
        filter: &SeccompFilter,
        change_environment: impl FnOnce(&mut Vec<Vec<u8>>),
    ) -> io::Result<String> {
        let (Process { args, env, cwd, user }, path) = (&self.process, self.id.directory());
        let mut env = Vec::from_iter(env.iter().map(|it| it.clone().into_bytes()));
        change_environment(&mut env);
        let mount = |point: &str, kind: &str, source: &str, options: &str| json!({"destination": point, "type": kind, "source": source, "options": Vec::from_iter(options.split(','))});
        let mut mounts = vec![
            mount("/proc", "proc", "proc", "nosuid,noexec,nodev"),
            mount("/sys", "sysfs", "sysfs", "nosuid,noexec,nodev,ro"),
            mount("/dev", "tmpfs", "tmpfs", "nosuid,noexec,mode=755,size=65536k"),
            mount(
                "/dev/pts",
                "devpts",
                "devpts",
                "nosuid,noexec,ptmxmode=0666,mode=0620,gid=5",
            ),
            mount("/dev/mqueue", "mqueue", "mqueue", "nosuid,noexec,nodev"),
            mount("/dev/shm", "bind", &format!("{path}/{SHM}"), "bind,nosuid,noexec,nodev"),
        ];
        mounts.extend(
            self.volumes
                .iter()
                .map(|(point, source)| mount(point, "bind", source, "bind,nodev")),
        );
        let namespaces = ["mount", "pid", "ipc", "uts", "cgroup"].map(|kind| match first.filter(|_| kind != "mount") {
            Some(first) => json!({"type": kind, "path": format!("/proc/{first}/ns/{kind}")}),
            None => json!({"type": kind}),
        });
        let granted = if user["uid"] == 0 { &CAPABILITIES[..] } else { &[] };
        let capabilities = json!({"bounding": CAPABILITIES, "permitted": granted, "effective": granted});
        let mut all = json!({
            "ociVersion": "1.0.0",
            "root": {"path": format!("{path}/{ROOT}")},
            "process": {"args": args, "env": texts(&env)?, "cwd": cwd, "user": user, "capabilities": capabilities},
            "mounts": mounts,
            "linux": {
                "namespaces": namespaces,
                "maskedPaths": MASKED_PATHS,
                "readonlyPaths": READ_ONLY_PATHS,
            },
        });
        filter.add_to(&mut all);
        if let Some(profile) = profile {
            all["process"]["apparmorProfile"] = profile.into();
        }
        Ok(all.to_string())
    }
}

fn text(bytes: &[u8]) -> io::Result<String> {
    let text = std::str::from_utf8(bytes).map(String::from);
    text.map_err(|_| io::Error::other("the arguments, variables and directory of a container must be UTF-8"))
}

fn texts(all: &[Vec<u8>]) -> io::Result<Vec<String>> {
    all.iter().map(|it| text(it)).collect()
}

/// Gives a container the nest's names of hosts and name servers. No link of the image leads out of its root.
fn copy_names(nest: &File, root: &File) -> io::Result<()> {
    let open = |top, path: &str, how| {
        rustix::fs::openat2(top, path, how | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT)
    };
    // Most images have these already. Any other failure shows in the next step.
    let _ = rustix::fs::mkdirat(root, "etc", Mode::from_raw_mode(0o755));
    let etc = open(root, "etc", OFlags::DIRECTORY)?;
    for name in ["hosts", "resolv.conf"] {
        let Ok(original) = open(nest, &format!("etc/{name}"), OFlags::RDONLY) else {
            continue;
        };
        let _ = rustix::fs::unlinkat(&etc, name, AtFlags::empty());
        let how = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut copy = File::from(rustix::fs::openat(&etc, name, how, Mode::empty())?);
        copy.write_all(io::read_to_string(File::from(original))?.as_bytes())?;
        copy.set_permissions(Permissions::from_mode(0o644))?;
    }
    Ok(())
}
