//! Makes, starts and removes the containers of `dunlin run --image`. See docs/design/containers.md.
//!
//! A container's files are a volume. Once it runs, it is a tree of processes like any other.

mod directories;
mod disposable;
mod groups;
mod health;
mod hosts;
mod pulls;
mod runtime;
mod spares;

pub use spares::Holders;

use crate::launch::decode;
use dunlin_images::Image;
use dunlin_images::bundle::{self, Bundle};
use dunlin_images::confinement::SeccompFilter;
use dunlin_images::layer::{self, Layer};
use dunlin_images::store::{STORE, Store};
use dunlin_network::NetworkSubsystem;
use dunlin_peers::failure::{failure, invalid, log, unreachable};
use dunlin_peers::timers;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_proto::containers::{Container, ContainerId};
use dunlin_proto::control::{Failure, FailureKind, RootUse, RunRow, RunSpec};
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::peer::Starter;
use dunlin_proto::problem::Problem;
use dunlin_runs::catalog::Catalog;
use dunlin_storage::roots::FileRoots;
use dunlin_storage::volumes::Volumes;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long the files of a container may stay open after its end.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);
const REMOVED_WITHIN: Duration = Duration::from_secs(120);

/// Has a node remove the directory of a container that is no volume, or of all such, and the images with these ids.
#[derive(Debug, Serialize, Deserialize)]
struct ClearContainers(Option<ContainerId>, Vec<String>);

request!(ClearContainers, "clear-containers", ());

/// The containers, as far as this node has a part in them.
pub struct Containers {
    tasks: Arc<Tasks>,
    catalog: Arc<Catalog>,
    roots: Arc<FileRoots>,
    volumes: Arc<Volumes>,
    network: Arc<NetworkSubsystem>,
    /// Held while a directory is no volume yet.
    making: Mutex<()>,
    filter: Mutex<SeccompFilter>,
    watched: Mutex<BTreeMap<RunId, health::Watched>>,
    /// The name of the image of each container that was listed, by the path of its volume.
    image_names: Mutex<BTreeMap<String, String>>,
}

/// The result of [`Containers::remove`].
pub struct Removal {
    /// The directories that are gone.
    pub paths: Vec<String>,
    /// Why each of the others stays.
    pub kept: Vec<String>,
}

/// A container that a program is about to start in, with its first process if it has one.
pub type Entrance = (Bundle, Option<Pid>);

/// Root in a container is root of the machine.
pub fn permit(user: &Starter) -> Result<(), Failure> {
    match user.uid {
        0 => Ok(()),
        _ => Err(failure(
            FailureKind::Forbidden,
            "only root may use images and containers",
            Some("use sudo"),
        )),
    }
}

fn failed(error: io::Error) -> Failure {
    let problem = Problem::of(&error).about("the container's files");
    problem.or_hint("see whether that node's disk has room").into()
}

/// Says that a container stays for the data at these paths, if there are any.
fn with_data(id: ContainerId, paths: &[String]) -> Option<String> {
    let (directory, paths) = (id.directory(), paths.join(", "));
    (!paths.is_empty()).then(|| format!("{directory} stays, because its rootfs has data in the VOLUME {paths}"))
}

impl Containers {
    pub fn new(
        tasks: &Arc<Tasks>,
        (catalog, roots): (Arc<Catalog>, Arc<FileRoots>),
        volumes: Arc<Volumes>,
        network: Arc<NetworkSubsystem>,
    ) -> Arc<Containers> {
        Arc::new(Containers {
            tasks: tasks.clone(),
            catalog,
            roots,
            volumes,
            network,
            making: Mutex::default(),
            filter: Mutex::default(),
            watched: Mutex::default(),
            image_names: Mutex::default(),
        })
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ClearContainers(only, images)| {
            this.clear_named(only, &images)
        });
        self.serve_health(handlers);
        self.serve_spares(handlers);
    }

    /// Where this node keeps images.
    pub fn store(&self) -> PathBuf {
        self.tasks.config.disk_dir.join(STORE)
    }

    fn nests_root(&self) -> PathBuf {
        ProcDir::process(self.tasks.nest.init_pid()).path("root")
    }

    fn layer(&self, id: ContainerId) -> Layer {
        Layer::new(self.tasks.nest.init_pid(), id)
    }

    fn image(&self, id: &str) -> io::Result<(Store, Image)> {
        let store = Store::open(self.store())?;
        let missing = || io::Error::other(Problem::new("its image was just removed", "try again"));
        let image = store.find(id)?.ok_or_else(missing)?;
        Ok((store, image))
    }

    /// Fails if the new container of a run cannot work. It changes nothing.
    pub fn check_new(&self, spec: &RunSpec) -> Result<(), Failure> {
        let Some(Container::New { image, points, .. }) = &spec.container else {
            return Ok(());
        };
        if self.roots.shares_all() {
            return invalid(
                "a container needs a volume, and these nodes share all their files",
                "make the lab by `dunlin lab up --own-files`",
            );
        }
        if spec.options.root == RootUse::Kept {
            return Ok(());
        }
        let settings = self.image(image).and_then(|(store, image)| store.settings(&image));
        Ok(bundle::check_root(&settings.map_err(failed)?, &spec.options, points)?)
    }

    /// Whether a process here is the first of a container.
    pub fn is_first(&self, pid: Pid) -> bool {
        self.volumes.container_of(pid).is_some()
    }

    /// The containers that run on this node, with the rows of their runs.
    fn here(&self) -> BTreeMap<RunId, (ContainerId, RunRow)> {
        let mut here = BTreeMap::new();
        for (path, volume) in &self.tasks.peers.members.table().register.volumes {
            let Some(id) = ContainerId::at(path) else { continue };
            let users = self.catalog.users_of(volume.id).into_iter();
            here.extend(
                users
                    .filter_map(|pid| self.catalog.bound(pid))
                    .map(|row| (row.run, (id, row))),
            );
        }
        here
    }

    /// Makes the new container of a run, if it has one. The run gets its volume and its command.
    pub fn make(&self, spec: &mut RunSpec, user: &Starter) -> Result<(), Failure> {
        let Some(Container::New { id, image, points }) = &spec.container else {
            return Ok(());
        };
        self.check_new(spec)?;
        let (_making, nest) = (lock(&self.making), self.nests_root());
        if bundle::directory(&nest, *id).exists() {
            return invalid(format!("{} exists already", id.directory()), "try again");
        }
        let make = || {
            let (store, image) = self.image(image)?;
            self.layer(*id).make((&store, &image), None)?;
            Bundle::make(&nest, *id, (&store, &image), spec, points)
        };
        let bundle = make()
            .map_err(failed)
            .inspect_err(|_| log("removing a half-made container", self.layer(*id).remove()))?;
        spec.volumes
            .extend(self.volumes.define(&[id.directory()], (user, user), None)?);
        spec.argv = bundle.argv();
        spec.takes_files = spec.needs_file_root();
        Ok(())
    }

    fn open(&self, id: ContainerId) -> io::Result<Bundle> {
        let mut bundle = Bundle::open(&self.nests_root(), id)?;
        bundle.complete(|| Store::open(self.store())).map(|()| bundle)
    }

    /// What a container was made with.
    pub fn read(&self, id: ContainerId) -> Result<Bundle, Failure> {
        self.volumes.mount_all();
        self.open(id).map_err(|error| {
            let problem = Problem::of(&error).about("the container's files");
            problem.or_hint("`dunlin volumes` shows which node has them").into()
        })
    }

    /// A name of the image of the container with this volume. `None` if its files cannot be read.
    pub fn image_name(&self, path: &str) -> Option<String> {
        let (id, table) = (ContainerId::at(path)?, self.tasks.peers.members.table());
        if let Some(known) = lock(&self.image_names).get(path) {
            return Some(known.clone());
        }
        table
            .register
            .volumes
            .get(path)
            .filter(|it| table.is_living(it.owner))?;
        let name = Bundle::open(&self.nests_root(), id).ok()?.image_name();
        let mut known = lock(&self.image_names);
        known.retain(|path, _| table.register.volumes.contains_key(path));
        known.insert(path.into(), name.clone());
        Some(name)
    }

    /// Reads the container of a run that starts on this node, and prepares its files.
    pub fn entrance(&self, spec: &RunSpec) -> Result<Option<Entrance>, Failure> {
        let first = match spec.container {
            None => return Ok(None),
            Some(Container::New { id, .. }) => {
                let mut bundle = self.open(id).map_err(failed)?;
                bundle.name.clone_from(&spec.labels.name);
                return Ok(Some((bundle, None)));
            }
            Some(Container::Of(first)) => first,
        };
        let Some((id, _)) = self.volumes.container_of(first) else {
            return invalid(
                format!("process {first} is not the first of a container"),
                "name one that `dunlin run --image` has started",
            );
        };
        let mut bundle = self.open(id).map_err(failed)?;
        bundle.change(&self.nests_root(), spec, &[]).map_err(failed)?;
        Ok(Some((bundle, Some(first))))
    }

    /// Copies the data in the `VOLUME`s of an ended container to its successor. Says why the old container must stay, if it must.
    pub fn pass_data(&self, old: ContainerId, new: Option<ContainerId>) -> Result<Option<String>, Failure> {
        let (nest, bundle) = (self.nests_root(), self.read(old)?);
        let Some(new) = new.filter(|_| bundle.has_settings()) else {
            return Ok(self.why_kept(old));
        };
        let copy = || {
            let left = self.open(new)?.take_data(&nest, &bundle)?;
            // The old container is removed next. The new one has not left this node yet.
            let table = self.tasks.peers.members.table();
            let volume = table
                .register
                .volumes
                .get(&new.directory())
                .ok_or(io::ErrorKind::NotFound)?;
            rustix::fs::syncfs(File::open(proc_fd(&self.roots.directory_of(volume.id)?))?)?;
            Ok(left)
        };
        Ok(with_data(old, &copy().map_err(failed)?))
    }

    fn why_kept(&self, id: ContainerId) -> Option<String> {
        match self.open(id).and_then(|it| it.data(&self.nests_root())) {
            Ok(paths) => with_data(id, &paths),
            Err(error) => Some(format!(
                "{} stays, because a VOLUME may have data there: {}",
                id.directory(),
                Problem::of(&error).what
            )),
        }
    }

    /// Removes the files of a container that has ended, or of all such but the volumes of `services`. Those with data in a `VOLUME`
    /// go only `with_data`.
    pub fn remove(
        &self,
        only: Option<ContainerId>,
        services: &[String],
        with_data: bool,
        user: &Starter,
    ) -> Result<Removal, Failure> {
        let (mut rows, mut kept) = (self.volumes.list(user.uid).0, Vec::new());
        rows.retain(|row| {
            let id = ContainerId::at(&row.path).filter(|id| only.map_or(row.programs.is_empty(), |only| only == *id));
            let Some(id) = id.filter(|_| !services.contains(&row.path)) else {
                return false;
            };
            let why = (!with_data).then(|| self.why_kept(id)).flatten();
            why.map(|why| kept.push(why)).is_none()
        });
        let images = self.unused_copies(rows.iter().filter_map(|row| ContainerId::at(&row.path)));
        let release = |path| {
            timers::retry(
                CLOSED_WITHIN,
                CLOSED_WITHIN / 100,
                || self.volumes.release(path, user),
                Result::is_err,
            )
        };
        let released = Vec::from_iter(rows.iter().map(|row| Ok(release(&row.path)?.path)));
        self.clear_named(only, &images)?;
        for (_, answer) in self
            .tasks
            .peers
            .ask_others(&ClearContainers(only, images), REMOVED_WITHIN)
        {
            answer.map_err(|error| unreachable(&error))?;
        }
        let paths = released.into_iter().collect::<Result<_, Failure>>()?;
        Ok(Removal { paths, kept })
    }

    /// The images with the copied files of these containers, as far as no service needs them. They may have secrets.
    fn unused_copies(&self, containers: impl Iterator<Item = ContainerId>) -> Vec<String> {
        let of_container = |id| Some(self.open(id).ok()?.image_of_copies()?.to_owned());
        let mut images = Vec::from_iter(containers.filter_map(of_container));
        if !images.is_empty() {
            let table = self.tasks.peers.members.table();
            let launches = table
                .register
                .services
                .values()
                .filter_map(|service| decode(&service.launch).ok());
            let needed = Vec::from_iter(launches.flat_map(|launch| launch.spec.images()));
            images.retain(|image| !needed.contains(image));
        }
        images
    }

    fn clear_named(&self, only: Option<ContainerId>, images: &[String]) -> Result<(), Failure> {
        for (store, image) in images.iter().filter_map(|id| self.image(id).ok()) {
            store.remove(&image).map_err(failed)?;
        }
        self.clear(|id| only.is_none_or(|only| only == id)).map_err(failed)
    }

    /// Removes the chosen directories, unless they are volumes.
    fn clear(&self, is_chosen: impl Fn(ContainerId) -> bool) -> io::Result<()> {
        let (_making, mut has_removed) = (lock(&self.making), false);
        for id in layer::containers(&self.nests_root())?
            .into_iter()
            .filter(|id| is_chosen(*id))
        {
            if !self
                .tasks
                .peers
                .members
                .table()
                .register
                .volumes
                .contains_key(&id.directory())
            {
                self.volumes.mount_all();
                self.layer(id).remove()?;
                has_removed = true;
            }
        }
        match has_removed {
            true => Store::open(self.store())?.release(|id| self.layer(id).exists()),
            false => Ok(()),
        }
    }
}
