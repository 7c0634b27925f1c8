//! Decides what each mount, secret and config of a service becomes: a volume, a copy, or a bind of this node's files.

use super::file::{ComposeFile, Content, Grant, Mount};
use super::line::{Origin, Translation};
use dunlin_proto::containers::NAMED_VOLUMES;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// What decides about a mount beside its service.
#[derive(Debug, Default)]
pub struct Surroundings {
    /// The directory of the project.
    directory: PathBuf,
    /// The directories that are volumes, or become ones because a service writes them.
    volumes: BTreeSet<String>,
    /// Those of them that are new.
    pub new_directories: BTreeSet<String>,
}

impl Surroundings {
    /// `existing` are the paths of the cluster's volumes.
    pub fn of(file: &ComposeFile, directory: PathBuf, existing: impl Iterator<Item = String>) -> Surroundings {
        let mut volumes = BTreeSet::from_iter(existing);
        let mounts = file.services.values().flat_map(|service| &service.volumes);
        let written = mounts.filter(|mount| mount.kind == "bind" && !mount.read_only);
        let sources = written.filter_map(|mount| mount.source.as_deref().map(real));
        // A missing source becomes a directory, as with Docker.
        let is_directory = |source: &String| std::fs::metadata(source).ok().is_none_or(|found| found.is_dir());
        let new_directories =
            BTreeSet::from_iter(sources.filter(|source| is_directory(source) && !volumes.contains(source)));
        volumes.extend(new_directories.iter().cloned());
        Surroundings {
            directory: real(&directory.to_string_lossy()).into(),
            volumes,
            new_directories,
        }
    }
}

/// A path without links, as the cluster names its volumes.
fn real(path: &str) -> String {
    let whole = Path::new(path);
    let resolved = whole.ancestors().find_map(|above| {
        let below = whole.strip_prefix(above).ok()?;
        Some(PathBuf::from_iter(above.canonicalize().ok()?.join(below).components()))
    });
    resolved.map_or(path.into(), |path| path.to_string_lossy().into())
}

/// The directory of a named volume.
pub fn named(name: &str) -> String {
    format!("{NAMED_VOLUMES}/{name}")
}

/// The volume that a service gets for a path that has no name: an anonymous volume, or a `VOLUME` of its image.
pub fn anonymous(file: &ComposeFile, service: &str, point: &str) -> String {
    let hash = blake3::hash(format!("{service}:{point}").as_bytes()).to_hex();
    named(&format!("{}_{service}_{:.8}", file.name, hash.as_str()))
}

impl Translation {
    pub(super) fn add_mounts(
        &mut self,
        file: &ComposeFile,
        name: &str,
        surroundings: &Surroundings,
        is_mirrored: bool,
    ) {
        let service = &file.services[name];
        for mount in &service.volumes {
            let path = format!("volumes.{}.", mount.target);
            self.refuse_rest(&path, &mount.rest, &["consistency"]);
            self.refuse_rest(&format!("{path}bind."), &mount.bind, &["create_host_path", "selinux"]);
            self.refuse_rest(&format!("{path}volume."), &mount.volume, &["labels"]);
            self.refuse_rest(&format!("{path}tmpfs."), &mount.tmpfs.rest, &[]);
            match (mount.kind.as_str(), mount.source.as_deref()) {
                _ if mount.target.contains(':') || mount.source.iter().any(|source| source.contains(":/")) => {
                    self.refuse_mount(mount, "a path with a colon is not supported");
                }
                ("bind", Some(source)) => self.add_bind(mount, &real(source), surroundings, is_mirrored),
                ("volume", Some(key)) => match file.volumes.get(key) {
                    Some(volume)
                        if dunlin_proto::networks::is_host_name(&volume.name) && !volume.name.starts_with('.') =>
                    {
                        self.add_volume(&named(&volume.name), mount);
                    }
                    Some(_) | None => self.refuse_mount(mount, "its volume has no valid name"),
                },
                ("volume", None) => self.add_volume(&anonymous(file, name, &mount.target), mount),
                ("tmpfs", _) => {
                    let size = mount.tmpfs.size.iter().map(|size| format!(",size={size}"));
                    let mode = mount.tmpfs.mode.iter().map(|mode| format!(",mode={}", mode.octal()));
                    let options = String::from_iter(size.chain(mode));
                    self.add("--tmpfs", format!("{}:rw{options}", mount.target));
                }
                (kind, _) => self.refuse_mount(mount, &format!("the type {kind} is not supported")),
            }
        }
        for point in &service.tmpfs {
            self.add("--tmpfs", point);
        }
        self.add_grants(("secrets", "/run/secrets"), &service.secrets, &file.secrets);
        self.add_grants(("configs", "/"), &service.configs, &file.configs);
    }

    fn refuse_mount(&mut self, mount: &Mount, why: &str) {
        self.refuse(format!("volumes.{}", mount.target), why);
    }

    fn add_volume(&mut self, path: &str, mount: &Mount) {
        let access = if mount.read_only { "ro" } else { "rw" };
        self.add("--volume", format!("{path}:{}:{access}", mount.target));
    }

    fn add_bind(&mut self, mount: &Mount, source: &str, surroundings: &Surroundings, is_mirrored: bool) {
        let kind = std::fs::metadata(source).map(|found| found.file_type());
        let is_file = kind.as_ref().is_ok_and(|kind| kind.is_file());
        let is_special = |kind: &std::fs::FileType| {
            kind.is_socket() || kind.is_fifo() || kind.is_char_device() || kind.is_block_device()
        };
        let is_of_project = Path::new(source).starts_with(&surroundings.directory);
        let others = surroundings.volumes.iter().filter(|other| *other != source);
        if kind.as_ref().is_ok_and(is_special) || source.ends_with(".sock") {
            self.refuse_mount(
                mount,
                &format!("{source} is a socket or a device, which cannot follow a container"),
            );
        } else if let Some(other) = dunlin_cluster::register::overlapping(others, source) {
            let why = format!("{source} overlaps the volume {other}; mount only one of them, or put them side by side");
            self.refuse_mount(mount, &why);
        } else if surroundings.volumes.contains(source) {
            self.add_volume(source, mount);
            if surroundings.new_directories.contains(source) && !mount.read_only {
                self.notes.push(format!(
                    "{source} becomes a volume, whose files leave this machine with the service"
                ));
            }
            if is_of_project && !self.options.iter().any(|option| option == "--adopt") {
                self.options.push("--adopt".into());
            }
        } else if is_file || is_of_project {
            self.add("--copy", format!("{source}:{}", mount.target));
            if !mount.read_only {
                let what = format!("{} is a read-only copy of {source}", mount.target);
                self.notes
                    .push(format!("{what}; mount its directory if the service writes it"));
            }
        } else if is_mirrored {
            let why =
                format!("{source} would end with this node; put it into the project's directory or into a volume");
            self.refuse_mount(mount, &why);
        } else {
            self.add_volume(source, mount);
        }
    }

    fn add_grants(&mut self, (kind, directory): (&str, &str), grants: &[Grant], contents: &BTreeMap<String, Content>) {
        for grant in grants {
            let key = format!("{kind}.{}", grant.source);
            self.refuse_rest(&format!("{key}."), &grant.rest, &[]);
            let point = Path::new(directory).join(grant.target.as_ref().unwrap_or(&grant.source));
            let uid = grant.uid.iter().map(|uid| format!("uid={uid}"));
            let gid = grant.gid.iter().map(|gid| format!("gid={gid}"));
            let mode = grant.mode.iter().map(|mode| format!("mode={}", mode.octal()));
            let options = Vec::from_iter(uid.chain(gid).chain(mode)).join(",");
            let rest = format!("{}:{options}", point.display());
            match contents.get(&grant.source) {
                Some(Content { file: Some(path), .. }) => self.add("--copy", format!("{path}:{rest}")),
                Some(Content {
                    content: Some(text), ..
                }) => self.contents.push((Origin::Text(text.clone()), rest)),
                Some(Content {
                    environment: Some(variable),
                    ..
                }) => self.contents.push((Origin::Variable(variable.clone()), rest)),
                Some(_) | None => self.refuse(key, "it needs a file, an environment or a content"),
            }
        }
    }
}
