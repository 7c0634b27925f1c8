//! Has crun start a program in a container. crun then ends, and the program is a child of init.

use super::{Containers, Entrance, groups};
use dunlin_images::apparmor;
use dunlin_images::bundle::Staged;
use dunlin_moves::machine::hidden_features;
use dunlin_nest::{SpawnError, SpawnSpec};
use dunlin_peers::timers;
use dunlin_process::files::sandbox::Sandbox;
use dunlin_process::files::{FileRoot, proc_fd};
use dunlin_process::labels::container_profile;
use dunlin_proto::containers::PROFILE;
use dunlin_proto::control::{ExitStatus, Quota};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{attach_mount, detached_mount, in_copy_of_mounts, in_mounts};
use dunlin_sys::procfs::ProcDir;
use rustix::fs::FileType;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use rustix::process::{Signal, pidfd_send_signal};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

/// Where crun has a tmpfs for its configuration and its state. That ends with it.
const DESK: &str = "/dev/shm";
/// crun refuses a machine that has both versions of control groups, also if it is to use neither.
const HYBRID: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
const LOOK_EVERY: Duration = Duration::from_millis(1);
const DONE_WITHIN: Duration = Duration::from_secs(60);

impl Containers {
    /// `spec` has the streams, the limits and the control groups of the program. After an error, no process is left.
    pub fn start(&self, entrance: &Entrance, quota: Option<Quota>, mut spec: SpawnSpec) -> Result<Pid, SpawnError> {
        if let Some(bounds) = &mut spec.bounds {
            entrance.0.set_limits(&mut bounds.limits);
        }
        Ok(self.start_within(entrance, quota, spec, DONE_WITHIN)?.0)
    }

    /// Waits for a move of the container only with this `patience`. Also returns the mount namespace of the program.
    pub(super) fn start_within(
        &self,
        entrance @ (bundle, first): &Entrance,
        quota: Option<Quota>,
        spec: SpawnSpec,
        patience: Duration,
    ) -> Result<(Pid, File), SpawnError> {
        let shown = groups::shown(&self.tasks.nest, quota)?;
        let (desk, nests) = (
            detached_mount("tmpfs")?,
            File::open(ProcDir::process(self.tasks.nest.init_pid()).path("ns/mnt"))?,
        );
        self.await_rest(*first, patience)?;
        // All programs of a container must have the same mounts, or they would not find each other's sockets.
        let is_native = match first {
            Some(first) => self.roots.has_native_root(self.host_of(*first)?),
            None => self.volumes.has_plain_layer(bundle.id),
        };
        let trees = match first {
            Some(first) => bundle.mounts_of(&ProcDir::process(self.host_of(*first)?))?,
            None => bundle.new_mounts(
                &self.nests_root(),
                spec.mounts.as_ref().map_or(nests.as_fd(), AsFd::as_fd),
            )?,
        };
        let (mounts, (groups, staged)) = in_copy_of_mounts(nests.as_fd(), || {
            attach_mount(&desk, File::open(DESK)?)?;
            let mut groups = Vec::new();
            // The next mount would hide them.
            for (point, group) in &shown {
                let source = format!("{DESK}/group-{}", groups.len());
                fs::create_dir(&source)?;
                mount_bind(group, &source)?;
                groups.push((point.to_string_lossy().into_owned(), source));
            }
            if Path::new(HYBRID[0]).exists() {
                mount_bind(HYBRID[0], HYBRID[1])?;
            }
            Ok((groups, stage(&trees)?))
        })?;
        let desk = proc_fd(&desk);
        fs::set_permissions(&desk, PermissionsExt::from_mode(0o700))?;
        let profile = match first {
            Some(first) => container_profile(&ProcDir::process(self.host_of(*first)?))?,
            None => apparmor::load()?.then(|| PROFILE.into()),
        };
        let filter = lock(&self.filter).current()?;
        fs::write(
            desk.join("config.json"),
            bundle.configuration(*first, &groups, &staged, profile.as_deref(), &filter, |env| {
                hidden_features(&self.tasks.config).add_to(env)
            })?,
        )?;
        let crun = |words| self.crun(words, &spec, &mounts, &desk);
        crun("create --pid-file pid")?;
        *lock(&self.filter) = filter.compiled(&desk.join("state/container"));
        let pid = Pid(fs::read_to_string(desk.join("pid"))?
            .trim()
            .parse()
            .map_err(io::Error::other)?);
        let mut has_other_root = false;
        let mut finish = || {
            // A later move sees the new member, and is refused.
            self.await_rest(*first, patience)?;
            let host = self.host_of(pid)?;
            if let Some(first) = first
                && self.roots.has_native_root(self.host_of(*first)?) != is_native
            {
                has_other_root = true;
                return Err(io::Error::other("its container has just moved; try again").into());
            }
            // crun clears this flag, and no control group denies the devices that an image brings.
            let own = File::open(ProcDir::process(host).path("ns/mnt"))?;
            let mut flags = MountFlags::BIND | MountFlags::NODEV;
            flags.set(MountFlags::RDONLY, bundle.has_read_only_root);
            in_mounts(own.as_fd(), || Ok(mount_remount("/", flags, "")?))?;
            if let Some(root) = self.roots.sandbox_of(&[host], |_| false)
                && let Some(table) = root.sandbox().and_then(Sandbox::table)
            {
                root.keep_mount_points(&table)?;
            }
            if first.is_none() {
                if let Some(ports) = &bundle.published {
                    let links = &bundle.options.links;
                    self.network
                        .connect(host, (&bundle.host_name(), bundle.id), ports, links)?;
                }
                if let Err(error) = bundle.renew_name_servers(&self.nests_root()) {
                    tracing::warn!(%error, container = bundle.id.directory(), "a container keeps its old name servers");
                }
                self.name_hosts(bundle);
            }
            // Otherwise the sessions that its processes make would stem from the run of crun.
            self.tasks.nest.set_founder(pid, pid)?;
            spec.controlling_tty
                .then(|| self.tasks.surrogates.control_by_input(host))
                .transpose()?;
            crun("start").map(|()| (pid, own))
        };
        let started = finish().inspect_err(|_| self.kill(pid));
        // A container returns to its overlay once after each move. The program has not run yet.
        match has_other_root && !patience.is_zero() {
            true => self.start_within(entrance, quota, spec, Duration::ZERO),
            false => started,
        }
    }

    pub(super) fn host_of(&self, pid: Pid) -> Result<i32, SpawnError> {
        Ok(self
            .tasks
            .nest
            .host_pid(pid)?
            .ok_or(io::Error::from(ErrorKind::NotFound))?)
    }

    /// Waits until nobody moves or examines the container with this first process. Fails unless it is here then.
    fn await_rest(&self, first: Option<Pid>, patience: Duration) -> io::Result<()> {
        let Some(first) = first else { return Ok(()) };
        let look = || {
            (
                lock(&self.tasks.busy).contains_key(&first),
                self.catalog.is_bound(first),
            )
        };
        match timers::retry(patience, LOOK_EVERY, look, |(is_busy, is_here)| *is_busy && *is_here) {
            (false, true) => Ok(()),
            _ => Err(io::Error::other("its container is moving, or has ended; try again")),
        }
    }

    fn crun(&self, words: &str, spec: &SpawnSpec, mounts: &OwnedFd, desk: &Path) -> Result<(), SpawnError> {
        let line = format!(
            "crun --cgroup-manager=disabled --root {DESK}/state --log {DESK}/log --log-format json {words} container"
        );
        let ([input, output, errors], before) =
            (spec.stdio.each_ref().map(OwnedFd::try_clone), self.tasks.exits.latest());
        let started = self.tasks.nest.spawn(SpawnSpec {
            argv: line.split(' ').map(Vec::from).collect(),
            env: Vec::new(),
            cwd: DESK.into(),
            umask: 0o022,
            uid: 0,
            gid: 0,
            groups: Vec::new(),
            stdio: [input?, output?, errors?],
            controlling_tty: false,
            bounds: spec.bounds.clone(),
            mounts: Some(mounts.try_clone()?),
            control_groups: spec
                .control_groups
                .iter()
                .map(OwnedFd::try_clone)
                .collect::<io::Result<_>>()?,
        })?;
        match timers::retry(
            DONE_WITHIN,
            LOOK_EVERY,
            || self.tasks.exits.reaped_after(started, before),
            Option::is_none,
        ) {
            Some(ExitStatus::Code(0)) => Ok(()),
            Some(status) => Err(complaint(desk, spec, status)),
            None => {
                self.kill(started);
                Err(io::Error::other("crun does not end").into())
            }
        }
    }

    pub(super) fn kill(&self, pid: Pid) {
        if let Ok(Some(process)) = self.tasks.nest.pidfd(pid) {
            // It may just have ended.
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
    }
}

/// Attaches mounts to the desk of the calling thread's namespace.
fn stage(trees: &[OwnedFd]) -> io::Result<Vec<Staged>> {
    let each = trees.iter().enumerate().map(|(index, tree)| {
        let path = format!("{DESK}/mount-{index}");
        let is_directory = FileType::from_raw_mode(rustix::fs::fstat(tree)?.st_mode).is_dir();
        match is_directory {
            true => fs::create_dir(&path)?,
            false => fs::write(&path, "")?,
        }
        attach_mount(tree, File::open(&path)?)?;
        Ok(Staged { path, is_directory })
    });
    each.collect()
}

fn complaint(desk: &Path, spec: &SpawnSpec, status: ExitStatus) -> SpawnError {
    let log = fs::read_to_string(desk.join("log")).unwrap_or_default();
    let last = log
        .lines()
        .last()
        .and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .unwrap_or_default();
    let program = String::from_utf8_lossy(spec.argv.first().map_or(&[], Vec::as_slice))
        .escape_debug()
        .to_string();
    match last["msg"].as_str() {
        Some(why) if why.contains("executable") && why.contains("not found") => SpawnError::Exec {
            program,
            source: ErrorKind::NotFound.into(),
        },
        Some(why) if why.contains("executable") => SpawnError::Exec {
            program,
            source: ErrorKind::PermissionDenied.into(),
        },
        Some(why) => io::Error::other(format!("crun: {}", why.escape_debug())).into(),
        None => io::Error::other(format!("crun has ended with {status:?}")).into(),
    }
}
