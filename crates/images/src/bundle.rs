//! The directory of a container, and its configuration for crun.

mod data;
mod mounts;
mod names;
mod options;

pub use data::{check_root, make_named_volume};
pub use mounts::{Staged, bound};

use crate::confinement::SeccompFilter;
use crate::settings::{self, HealthCheck, Process, Settings};
use crate::store::Store;
use crate::stored::{self, Image, ROOT, VERSION};
use crate::users;
use dunlin_proto::containers::{Container, ContainerId, ContainerOptions, INIT, MASKED_PATHS, READ_ONLY_PATHS};
use dunlin_proto::control::{ContainerRow, Inspection, RootUse, RunOptions, RunSpec, Tmpfs, VolumeUse, WindowSize};
use dunlin_proto::ids::Pid;
use dunlin_proto::networks::PublishedPort;
use dunlin_proto::problem::Problem;
use dunlin_proto::register::Restart;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

const DESCRIPTION: &str = "container.json";
/// Where a container finds its control groups.
pub const GROUPS: &str = "/sys/fs/cgroup";

/// What a container was made with.
#[derive(Debug, Serialize, Deserialize)]
pub struct Bundle {
    /// Its directory has this name.
    pub id: ContainerId,
    /// The id of its image.
    #[serde(default)]
    pub image: String,
    process: Process,
    /// The mount point of each volume, and its path in the nest.
    volumes: Vec<(String, String)>,
    /// `None` if release 0.2.0 has made the container. That lacks the fields below, too.
    #[serde(default)]
    settings: Option<Settings>,
    #[serde(default)]
    image_names: BTreeSet<String>,
    /// The mount points of the volumes that it cannot write.
    #[serde(default)]
    read_only: BTreeSet<String>,
    #[serde(default)]
    tmpfs: Vec<Tmpfs>,
    /// The paths of the file root that it reads, by their mount points.
    #[serde(default)]
    binds: BTreeMap<String, String>,
    /// The size of its /dev/shm.
    #[serde(default)]
    shm_bytes: Option<u64>,
    /// That of `--stop-signal`.
    #[serde(default)]
    pub chosen_signal: Option<i32>,
    #[serde(default)]
    restart: Option<Restart>,
    #[serde(default)]
    tty: Option<WindowSize>,
    /// Whether it cannot change the files of its image.
    #[serde(default)]
    pub has_read_only_root: bool,
    /// The service that makes a new container at each start.
    #[serde(default)]
    service: Option<RunSpec>,
    /// The open ports of its private network. `None` if it has the cluster's.
    #[serde(default)]
    pub published: Option<Vec<PublishedPort>>,
    /// Its further options.
    #[serde(default)]
    pub options: ContainerOptions,
    /// That of the run which starts it.
    #[serde(skip)]
    pub name: Option<String>,
}

/// The directory of a container. `nest` is a path to the nest's root directory.
pub fn directory(nest: &Path, id: ContainerId) -> PathBuf {
    nest.join(id.directory().trim_start_matches('/'))
}

/// The program and the arguments with which a run would start its new container.
pub fn arguments((store, image): (&Store, &Image), spec: &RunSpec) -> io::Result<Vec<Vec<u8>>> {
    let (process, entry_point) = first_process((store, image), &store.root(image)?, &spec.options)?;
    let before = if spec.argv.is_empty() {
        process.args
    } else {
        entry_point
    };
    Ok(before.into_iter().map(Vec::from).chain(spec.argv.clone()).collect())
}

/// The process of an image whose files are at `root`, and its entry point.
fn first_process(
    (store, image): (&Store, &Image),
    root: &File,
    options: &RunOptions,
) -> io::Result<(Process, Vec<String>)> {
    let (mut process, mut entry_point) = settings::process(&store.configuration(image)?, root)?;
    if let Some(chosen) = &options.entry_point {
        (process.args, entry_point) = (chosen.clone(), chosen.clone());
    }
    Ok((process, entry_point))
}

impl Bundle {
    /// Completes the directory of a container, which has the files of its image.
    pub fn make(
        nest: &Path,
        id: ContainerId,
        (store, image): (&Store, &Image),
        spec: &RunSpec,
        points: &[String],
    ) -> io::Result<Bundle> {
        let (path, options) = (directory(nest, id), &spec.options);
        let root = File::open(path.join(ROOT))?;
        let (process, entry_point) = first_process((store, image), &root, options)?;
        let mut settings = store.settings(image)?;
        settings.health_check = HealthCheck::chosen(settings.health_check, &options.health);
        settings.health_check.take_if(|_| options.skips_health_check);
        let mut bundle = Bundle {
            id,
            image: image.id.clone(),
            process,
            volumes: points.iter().cloned().zip(spec.volumes.iter().cloned()).collect(),
            settings: Some(settings),
            image_names: image.names.clone(),
            read_only: options.read_only.clone(),
            tmpfs: options.tmpfs.clone(),
            binds: options.binds.clone(),
            shm_bytes: options.shm_bytes,
            chosen_signal: options.stop_signal,
            restart: spec.restart,
            tty: spec.tty,
            has_read_only_root: options.root == RootUse::ReadOnly,
            service: spec.disposable().map(|_| spec.clone()),
            published: options.published.clone(),
            options: options.kept.clone(),
            name: None,
        };
        bundle.volumes.sort();
        bundle.change(nest, spec, &entry_point)?;
        bundle.add_groups(&root)?;
        bundle.take_copies(store, &path)?;
        bundle.make_own_volumes(&root);
        names::copy(&File::open(nest)?, &root)?;
        stored::write(&path.join(DESCRIPTION), VERSION, &bundle)?;
        // A service starts from these files after a power cut.
        if spec.restart.is_some() && bundle.service.is_none() {
            rustix::fs::syncfs(root)?;
        }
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

    /// Gives a container of release 0.2.0 the settings of its image, if the store has that.
    pub fn complete(&mut self, store: impl FnOnce() -> io::Result<Store>) -> io::Result<()> {
        if self.settings.is_none() {
            let store = store()?;
            self.settings = store.find(&self.image)?.map(|it| store.settings(&it)).transpose()?;
        }
        Ok(())
    }

    /// Whether it is known what its image says.
    pub fn has_settings(&self) -> bool {
        self.settings.is_some()
    }

    /// The signal that ends it, unless that is SIGTERM.
    pub fn stop_signal(&self) -> Option<i32> {
        self.chosen_signal.or_else(|| self.settings.as_ref()?.stop_number())
    }

    /// The health check of its image, unless its user has left that out.
    pub fn health_check(&self) -> Option<&HealthCheck> {
        self.settings.as_ref()?.health_check.as_ref()
    }

    /// The volumes and the binds of `--volume`.
    pub fn volumes(&self) -> Vec<VolumeUse> {
        self.true_volumes().chain(bound(&self.binds)).collect()
    }

    fn true_volumes(&self) -> impl Iterator<Item = VolumeUse> {
        self.volumes.iter().map(|(point, path)| VolumeUse {
            path: path.clone(),
            point: point.clone(),
            is_read_only: self.read_only.contains(point),
        })
    }

    /// A name that its image had, or else the beginning of that image's id.
    pub fn image_name(&self) -> String {
        let id = || self.image.chars().take(12).collect();
        self.image_names.first().cloned().unwrap_or_else(id)
    }

    /// Adds what `dunlin inspect` shows of it, but for its health.
    pub fn describe(&self, inspection: &mut Inspection) {
        let Process { args, env, cwd, .. } = self.process.clone();
        (inspection.argv, inspection.env, inspection.cwd) = (Some(args), Some(env), Some(cwd));
        inspection.volumes = self.volumes();
        inspection.container = Some(ContainerRow {
            id: self.id,
            image: self.image.clone(),
            image_names: self.image_names.clone(),
            owner: self.owner(),
            tmpfs: self.tmpfs.iter().map(|it| it.point.clone()).collect(),
            own_volumes: self.own_volumes(),
            ports: self.settings.iter().flat_map(|it| it.ports.clone()).collect(),
            published: self.published.clone(),
            address: None,
            networks: self.options.links.keys().cloned().collect(),
        });
    }

    /// A detached run that starts it again. It lacks the labels and the limits.
    pub fn next_run(&self) -> RunSpec {
        if let Some(service) = &self.service {
            return service.clone();
        }
        let (points, mut volumes): (Vec<_>, Vec<_>) = self.volumes.iter().cloned().unzip();
        volumes.push(self.id.directory());
        let (id, image) = (self.id, self.image.clone());
        RunSpec {
            argv: self.argv(),
            detach: true,
            tty: self.tty,
            volumes,
            restart: self.restart,
            container: Some(Container::New { id, image, points }),
            takes_files: !self.binds.is_empty(),
            options: RunOptions {
                binds: self.binds.clone(),
                ..RunOptions::default()
            },
            ..RunSpec::default()
        }
    }

    fn owner(&self) -> (u32, u32) {
        (self.process.user.uid, self.process.user.gid)
    }

    fn root(&self, nest: &Path) -> io::Result<File> {
        File::open(directory(nest, self.id).join(ROOT))
    }

    /// Takes the command, the variables, the directory and the user of a run, as far as that has any.
    pub fn change(&mut self, nest: &Path, spec: &RunSpec, entry_point: &[String]) -> io::Result<()> {
        if !spec.argv.is_empty() {
            self.process.args = [entry_point, &texts(&spec.argv)?].concat();
        }
        if !spec.cwd.is_empty() {
            self.process.cwd = text(&spec.cwd)?;
        }
        if let Some(user) = &spec.options.user {
            self.process.user = users::resolve(&self.root(nest)?, user)?;
        }
        self.process.set_variables(texts(&spec.env)?);
        match self.process.args.is_empty() {
            true => Err(Problem::new("the container has no program to run", "add -- CMD").into()),
            false => Ok(()),
        }
    }

    /// The text of config.json. With `first`, the program joins the namespaces of that process, and gets equal mounts.
    /// `groups` has each mount point at or below [`GROUPS`], with the directory that it shows. `staged` has the
    /// results of [`Bundle::new_mounts`] or [`Bundle::mounts_of`].
    pub fn configuration(
        &self,
        first: Option<Pid>,
        groups: &[(String, String)],
        staged: &[Staged],
        profile: Option<&str>,
        filter: &SeccompFilter,
        change_environment: impl FnOnce(&mut Vec<Vec<u8>>),
    ) -> io::Result<String> {
        let (Process { args, env, cwd, user }, path) = (&self.process, self.id.directory());
        let init = [INIT.into(), "--".into()];
        let has_init = self.options.has_init && first.is_none();
        let args = [if has_init { &init[..] } else { &[] }, args].concat();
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
            mount("/proc/cpuinfo", "bind", "/proc/cpuinfo", "bind,nosuid,noexec,nodev,ro"),
        ];
        if groups.iter().any(|it| it.0 != GROUPS) {
            mounts.push(mount(
                GROUPS,
                "tmpfs",
                "tmpfs",
                "nosuid,noexec,nodev,mode=755,size=4k,ro",
            ));
        }
        let group = |(point, source): &(String, String)| mount(point, "bind", source, "bind,nosuid,noexec,nodev,ro");
        mounts.extend(groups.iter().map(group));
        let volumes = self.true_volumes().map(|it| {
            let access = if it.is_read_only { ",ro" } else { "" };
            (it.point, it.path, format!("bind,nodev{access}"))
        });
        let of_start = self.start_mounts().into_iter().zip(staged);
        let of_start = of_start.map(|(mount, staged)| {
            let options = mount.options(staged).into();
            (mount.point().into(), staged.path.clone(), options)
        });
        // Sorted, so that each mount comes before those below it.
        let chosen = BTreeSet::from_iter(volumes.chain(of_start).chain(self.mounts_of_copies()));
        mounts.extend(
            chosen
                .iter()
                .map(|(point, source, options)| mount(point, "bind", source, options)),
        );
        // A program finds its limits only in the root of its cgroup namespace, and the first process may be in another group.
        let is_joined = |kind| !["mount", "cgroup"].contains(&kind);
        let kinds = ["mount", "pid", "ipc", "uts", "cgroup"]
            .into_iter()
            .chain(self.published.as_ref().map(|_| "network"));
        let namespaces = Vec::from_iter(kinds.map(|kind| match first.filter(|_| is_joined(kind)) {
            Some(first) => json!({"type": kind, "path": format!("/proc/{first}/ns/{}", kind.trim_end_matches("work"))}),
            None => json!({"type": kind}),
        }));
        let bounding = self.capabilities();
        let granted = if user.uid == 0 { &bounding[..] } else { &[] };
        let capabilities = json!({"bounding": bounding, "permitted": granted, "effective": granted});
        let mut all = json!({
            "ociVersion": "1.0.0",
            "root": {"path": format!("{path}/{ROOT}"), "readonly": self.has_read_only_root},
            "process": {"args": args, "env": texts(&env)?, "cwd": cwd, "user": user, "capabilities": capabilities},
            "mounts": mounts,
            "linux": {
                "namespaces": namespaces,
                "maskedPaths": MASKED_PATHS,
                "readonlyPaths": READ_ONLY_PATHS,
            },
        });
        filter.add_to(&mut all);
        if self.published.is_some() && first.is_none() {
            all["hostname"] = self.options.host_name.clone().unwrap_or(self.host_name()).into();
            all["linux"]["sysctl"] = json!(self.options.sysctls);
        }
        all["process"]["noNewPrivileges"] = self.options.forbids_new_privileges.into();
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
