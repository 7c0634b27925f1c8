//! Starts services, and starts them again. See docs/design/services.md.
//!
//! `dunlin_cluster::services` decides. This room asks the nodes, has the voters agree, and starts what is due here.

mod watch;

use crate::admission::Admission;
use crate::basics::Basics;
use crate::catalog::Catalog;
use crate::directory::Directory;
use crate::events::Events;
use crate::failure::{failure, invalid, unreachable};
use crate::launcher::{Launch, Launcher, Setting, start_failure};
use crate::moves::SharedFiles;
use crate::peers::{LOOK_WITHIN, PeerError, Peers, Services, request};
use crate::roots::FileRoots;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::{self, Fate, Testimony};
use dunlin_nest::{Nest, Record};
use dunlin_process::files::FileRoot;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::form;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::peer::Caller;
use dunlin_proto::register::{Instance, Restart, Service};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The size limit of a service's arguments and environment.
const MAX_LAUNCH_BYTES: usize = 64 << 10;
/// The pause after each new service of a user other than root. Each vote delays the one on a dead node.
const USERS_PAUSE: Duration = Duration::from_millis(200);

/// Asks a node what it knows of an instance.
#[derive(Debug, Serialize, Deserialize)]
struct Testify(Instance);

request!(Testify, "testify", Testimony);

/// Looks after the services of the cluster, as far as this node has a part in them.
pub struct Supervisor {
    nest: Nest,
    peers: Arc<Peers>,
    events: Arc<Events>,
    admission: Arc<Admission>,
    catalog: Arc<Catalog>,
    directory: Arc<Directory>,
    launcher: Arc<Launcher>,
    roots: Arc<FileRoots>,
    files: Arc<SharedFiles>,
    /// The instances that are being started here, and have no row yet.
    starting: Mutex<Vec<Instance>>,
    /// Held while a user other than root adds a service.
    adding: Mutex<()>,
}

/// An entry of [`Supervisor::starting`].
struct Starting<'a>(&'a Supervisor, Instance);

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        lock(&self.0.starting).retain(|other| *other != self.1);
    }
}

impl Supervisor {
    /// Decides nothing before [`Supervisor::begin`].
    pub fn new(
        basics: &Basics,
        admission: Arc<Admission>,
        (catalog, directory): (Arc<Catalog>, Arc<Directory>),
        launcher: Arc<Launcher>,
        (roots, files): (Arc<FileRoots>, Arc<SharedFiles>),
    ) -> Arc<Supervisor> {
        Arc::new(Supervisor {
            nest: basics.nest.clone(),
            peers: basics.peers.clone(),
            events: basics.events.clone(),
            admission,
            catalog,
            directory,
            launcher,
            roots,
            files,
            starting: Mutex::default(),
            adding: Mutex::default(),
        })
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |this, _, Testify(instance)| {
            // In this order: a start ends after it has made its row.
            let table = this.peers.members.table().number;
            if lock(&this.starting).iter().any(|it| it.service == instance.service) {
                return Err(crate::failure::not_yet("it is being started"));
            }
            let (run, has_it) = this.catalog.instance(instance).unzip();
            let has_it = has_it == Some(true);
            Ok(Testimony { table, run, has_it })
        });
    }

    /// Registers a service, and starts its first instance here. `files` is the node of its file root.
    pub fn add(&self, mut launch: Launch, restart: Restart, files: Slot) -> Result<Pid, Failure> {
        if !launch.spec.detach {
            return invalid("a service has no caller to talk to", "add -d");
        }
        self.launcher.check_open()?;
        let name = launch
            .spec
            .labels
            .name
            .clone()
            .unwrap_or_else(|| self.free_name(&launch));
        launch.spec.labels.name = Some(name.clone());
        let cwd = Path::new(OsStr::from_bytes(&launch.spec.cwd));
        let service = Service {
            instance: Instance {
                service: dunlin_sys::random() >> 1,
                number: 0,
            },
            node: self.peers.own(),
            files,
            is_portable: launch.spec.container.is_some() || self.files.shared_paths().contains(cwd),
            restart,
            failures: 0,
            uid: launch.starter.uid,
            launch: encode(&launch)?,
        };
        let _turn = (service.uid != 0).then(|| (lock(&self.adding), std::thread::sleep(USERS_PAUSE)));
        let starting = self.announce(service.instance);
        self.admission.amend(Amendment::Add(name, service.clone()))?;
        self.start(&service, &starting).inspect_err(|_| {
            if let Err(error) = self.admission.amend(Amendment::Remove(service.instance.service)) {
                tracing::warn!(error = error.message, "a service that did not start is tried again");
            }
        })
    }

    /// Ends a service for good. Returns the process of its last instance, if that still runs.
    pub fn remove(&self, name: &str, caller: Caller) -> Result<Option<Pid>, Failure> {
        let table = self.peers.members.table();
        let Some(service) = table.register.services.get(name) else {
            return Ok(None);
        };
        if !caller.privileged && caller.uid != service.uid {
            return Err(failure(
                FailureKind::Forbidden,
                format!("{name} is another user's"),
                Some("ask root"),
            ));
        }
        self.admission.amend(Amendment::Remove(service.instance.service))?;
        // A node that has not begun a start by now makes none.
        let ask = || self.inquire(service.instance, &self.peers.members.table());
        let is_early = |fate: &Result<_, Failure>| !matches!(fate, Ok(Some(_)));
        Ok(
            match crate::ticker::retry(LOOK_WITHIN, LOOK_WITHIN / 20, ask, is_early)? {
                Some(Fate::Runs(run)) => Some(run.pid),
                _ => None,
            },
        )
    }

    /// The paths of the volumes that services start with.
    pub fn volumes(&self) -> io::Result<Vec<String>> {
        let table = self.peers.members.table();
        let all = table
            .register
            .services
            .values()
            .map(|it| Ok(decode(&it.launch)?.spec.volumes));
        Ok(all.collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// Asks all living nodes about an instance. `None` if one has another table.
    pub fn inquire(&self, instance: Instance, table: &Members) -> Result<Option<Fate>, Failure> {
        let living = table.nodes.iter().filter(|node| !node.is_away).map(|node| node.slot);
        let answers = self
            .peers
            .ask_each(&Vec::from_iter(living), &Testify(instance), LOOK_WITHIN);
        let all: Result<Vec<_>, PeerError> = answers.into_iter().map(|(_, answer)| answer).collect();
        Ok(services::fate(table, &all.map_err(|error| unreachable(&error))?))
    }

    fn announce(&self, instance: Instance) -> Starting<'_> {
        lock(&self.starting).push(instance);
        Starting(self, instance)
    }

    /// Starts an instance behind the fence, after ending what earlier ones have left here.
    fn start(&self, service: &Service, _: &Starting<'_>) -> Result<Pid, Failure> {
        let table = self.peers.members.table();
        let is_it = |other: &Service| other.instance == service.instance;
        if !table.register.services.values().any(is_it) {
            return invalid("the service was stopped just now", "start it again");
        }
        let launch = decode(&service.launch).map_err(|error| start_failure(&error))?;
        let setting = || -> io::Result<Setting> {
            let root = (service.files != self.peers.own() && launch.spec.container.is_none())
                .then(|| self.roots.open_anew(Some(service.files)));
            let mounts = root.map(|root| root?.namespace().try_clone_to_owned()).transpose()?;
            self.nest.end_instances(service.instance)?;
            Ok(Setting {
                run: None,
                mounts,
                service: Some(service.instance),
                caller: None,
            })
        };
        let setting = setting().map_err(|error| start_failure(&error))?;
        let run = self.launcher.start(launch, setting)?;
        run.pid().ok_or_else(|| start_failure(&io::ErrorKind::NotFound.into()))
    }

    /// A name from that of the program.
    fn free_name(&self, launch: &Launch) -> String {
        let path = String::from_utf8_lossy(launch.spec.argv.first().map_or(&[][..], Vec::as_slice));
        let plain = path
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .chars()
            .filter(char::is_ascii_alphanumeric);
        let stem = String::from_iter(plain.skip_while(char::is_ascii_digit).take(32));
        let stem = if stem.is_empty() { "service".into() } else { stem };
        let taken = self.directory.names();
        let mut names = std::iter::once(stem.clone()).chain((2u32..).map(|number| format!("{stem}-{number}")));
        names.find(|name| !taken.contains(name)).unwrap_or(stem.clone())
    }
}

fn encode(launch: &Launch) -> Result<String, Failure> {
    let bytes = form::encode(&(Launch::VERSION, launch)).map_err(|error| start_failure(&error))?;
    if bytes.len() > MAX_LAUNCH_BYTES {
        let message = format!("the arguments and environment of a service have at most {MAX_LAUNCH_BYTES} bytes");
        return invalid(message, "start it by `env -i dunlin run`, or by a script");
    }
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

fn decode(digits: &str) -> io::Result<Launch> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    form::decode(&bytes.ok_or(io::ErrorKind::InvalidData)?).map(|(_, launch): (u16, Launch)| launch)
}
