//! Reads a whole project and compares it with the cluster, before `up` changes anything.

use super::file::ComposeFile;
use super::line::{Origin, Translation};
use super::mounts::{self, Surroundings};
use super::options::UpArgs;
use super::order::all_of;
use super::resolver::Source;
use super::translation;
use super::{ask, build, docker, inspect, no_service, of_service};
use crate::exit::{self, Failed, REFUSED, USAGE};
use crate::run::Start;
use crate::text::plain;
use crate::{Target, images, listing, volumes};
use dunlin_images::Image;
use dunlin_images::copied::Original;
use dunlin_images::store::Store;
use dunlin_proto::control::Inspection;
use dunlin_proto::mirrors::MirrorWish;
use dunlin_proto::projects::{Project, ProjectRequest};
use dunlin_proto::volumes::{VolumeRequest, VolumeRow};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// What `up` does with a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Create,
    Replace,
    /// Its container is as the file says, and does not run.
    Resume,
    Keep,
}

/// A service that has passed its checks.
pub struct PlannedService {
    pub start: Start,
    /// What follows `dunlin run`.
    pub words: Vec<String>,
    pub step: Step,
}

/// All that `up` knows before it changes anything.
pub struct Plan {
    pub file: ComposeFile,
    pub services: BTreeMap<String, PlannedService>,
    /// The record of the project so far.
    pub project: Project,
    pub mirror: Option<MirrorWish>,
    /// The cluster's volumes, by path.
    pub volumes: BTreeMap<String, VolumeRow>,
    pub surroundings: Surroundings,
}

impl Plan {
    /// It fetches and builds images, unless this is a dry run.
    pub fn make(args: &UpArgs, source: &Source, target: &Target) -> Result<Plan, Failed> {
        let file = source.resolve()?;
        let project = ask(ProjectRequest::List, target)?
            .remove(&file.name)
            .unwrap_or_default();
        let (rows, _) = volumes::ask(VolumeRequest::List, target)?;
        let volumes = BTreeMap::from_iter(rows.into_iter().map(|row| (row.path.clone(), row)));
        let mut plan = Plan {
            mirror: mirror_wish(args, &file, &project)?,
            surroundings: Surroundings::of(&file, source.directory(), volumes.keys().cloned()),
            services: BTreeMap::new(),
            file,
            project,
            volumes,
        };
        let translations = plan.translate(&plan.chosen(&args.services)?, target)?;
        if docker::runs(&plan.file.name) {
            let message = "this project runs in Docker, whose ports and volumes would be in the way";
            return Err(Failed::new(
                REFUSED,
                format!("{message}\nhint: give `docker compose down` first, without -v"),
            ));
        }
        let store = images::store(target)?;
        let mut found = BTreeMap::new();
        let mut failures = Vec::new();
        for (name, translation) in translations {
            let reference = build::reference(&plan.file, &name);
            if !found.contains_key(&reference) {
                let image = match args.dry_run {
                    true => images::find(&store, &reference, target),
                    false => build::obtain(&plan.file, &name, args.build, &store, target).map(Some),
                };
                found.insert(reference.clone(), image.map_err(of_service(&name))?);
            }
            let image = found[&reference].as_ref().map(|image| (&store, image));
            match plan.plan_service(&name, translation, image, args, source, target) {
                Ok(service) => drop(plan.services.insert(name, service)),
                Err(failed) => failures.push(of_service(&name)(failed)),
            }
        }
        all_of(failures)?;
        plan.check_ports(target)?;
        plan.check_volumes(args.import)?;
        Ok(plan)
    }

    /// The named services with all that they depend on, or all services.
    fn chosen(&self, named: &[String]) -> Result<BTreeSet<String>, Failed> {
        let services = &self.file.services;
        if let Some(name) = named.iter().find(|name| !services.contains_key(*name)) {
            return Err(no_service(name));
        }
        let mut open = Vec::from_iter(services.keys().filter(|name| named.is_empty() || named.contains(name)));
        let mut chosen = BTreeSet::new();
        while let Some(name) = open.pop() {
            if let Some(service) = services.get(name).filter(|_| chosen.insert(name.clone())) {
                open.extend(service.depends_on.keys());
            }
        }
        match chosen.is_empty() {
            true => Err(Failed::new(
                USAGE,
                "the project has no service\nhint: --profile takes those of a profile",
            )),
            false => Ok(chosen),
        }
    }

    /// Fails with all that dunlin cannot do, before any image is fetched.
    fn translate(&self, chosen: &BTreeSet<String>, target: &Target) -> Result<BTreeMap<String, Translation>, Failed> {
        let mut refusals = translation::refusals_of_project(&self.file);
        let mut all = BTreeMap::new();
        for name in chosen {
            let mut translation = Translation::of(&self.file, name, &self.surroundings, self.mirror.is_some());
            // Each option is read alone, so that one bad value hides no other.
            for option in translation.options.iter().filter(|option| option.contains('=')) {
                let words = ["--detach", "--image=any", option].map(String::from);
                translation
                    .refusals
                    .extend(Start::parse(&words, target).err().map(|failed| failed.message));
            }
            refusals.extend(
                translation
                    .refusals
                    .iter()
                    .map(|why| format!("service {}: {why}", plain(name))),
            );
            all.insert(name.clone(), translation);
        }
        match refusals.is_empty() {
            true => Ok(all),
            false => {
                let hint = "hint: nothing was changed; a second file, given by -f, can take a key out by `!reset`";
                let message = format!("dunlin cannot run this project:\n  {}\n{hint}", refusals.join("\n  "));
                Err(Failed::new(REFUSED, message))
            }
        }
    }

    /// A dry run may lack the `image`.
    fn plan_service(
        &self,
        name: &str,
        translation: Translation,
        image: Option<(&Store, &Image)>,
        args: &UpArgs,
        source: &Source,
        target: &Target,
    ) -> Result<PlannedService, Failed> {
        let reference = image.map_or_else(|| build::reference(&self.file, name), |(_, image)| image.id.clone());
        let mut options = translation.options;
        options.extend(translation.contents.iter().map(|(_, rest)| format!("--copy=-:{rest}")));
        options.push(format!("--image={reference}"));
        let parse = |options: &[String]| {
            let words = [options, &["--".into()], &translation.command].concat();
            Start::parse(&words, target).map(|start| (start, words))
        };
        if let Some((store, image)) = image {
            let settings = store.settings(image).map_err(images::about(&reference))?;
            let (start, _) = parse(&options)?;
            let bare = settings.volumes.iter().filter(|point| !start.has_mount_at(point));
            options
                .extend(bare.map(|point| format!("--volume={}:{point}", mounts::anonymous(&self.file, name, point))));
        }
        if self.mirror.is_some() && options.iter().any(|option| option.starts_with("--volume=")) {
            options.push("--copies=2".into());
        }
        let (mut start, words) = parse(&options)?;
        let inline = start
            .copies
            .iter_mut()
            .filter(|copy| translation.contents.iter().any(|(_, rest)| is_at(rest, &copy.point)));
        for (copy, (origin, _)) in inline.zip(&translation.contents) {
            copy.original = Original::Bytes(content(origin, source)?);
        }
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{words:?}").as_bytes());
        hasher.update(start.digest_of_copies()?.as_bytes());
        let fingerprint = format!("{:.32}", hasher.finalize().to_hex().as_str());
        start.spec.labels.fingerprint = Some(fingerprint);
        if start.spec.volumes.iter().any(|path| !self.volumes.contains_key(path)) {
            start.spec.options.mirror = start.spec.options.mirror.and(self.mirror);
        }
        if image.is_some() {
            start.check(target)?;
        }
        let present = inspect(&translation::program(&self.file, name), target)?;
        let step = self.step(name, &start, present.as_ref(), args.force_recreate)?;
        for note in translation
            .notes
            .iter()
            .filter(|_| matches!(step, Step::Create | Step::Replace))
        {
            exit::say(&format!("warning: service {}: {}", plain(name), plain(note)));
        }
        Ok(PlannedService { start, words, step })
    }

    fn step(&self, name: &str, start: &Start, present: Option<&Inspection>, is_forced: bool) -> Result<Step, Failed> {
        let Some(present) = present else {
            return Ok(Step::Create);
        };
        let program = translation::program(&self.file, name);
        let is_alive = present.node.is_some() || present.service.is_some();
        let is_ours = self.project.services.values().any(|service| service.program == program);
        let fingerprint = present.run.as_ref().and_then(|run| run.labels.fingerprint.as_ref());
        let is_same = fingerprint == start.spec.labels.fingerprint.as_ref() && !is_forced;
        match (is_alive, is_ours) {
            (true, false) => {
                let message = format!(
                    "another program is called {}\nhint: stop it, or choose another project name by -p",
                    plain(&program)
                );
                Err(Failed::new(REFUSED, message))
            }
            (true, true) if is_same => Ok(Step::Keep),
            (false, true) if is_same && present.container.is_some() => Ok(Step::Resume),
            (true, true) => Ok(Step::Replace),
            (false, true) if present.container.is_some() => Ok(Step::Replace),
            (false, _) => Ok(Step::Create),
        }
    }

    fn check_ports(&self, target: &Target) -> Result<(), Failed> {
        let is_replaced = |program: &String| {
            self.services
                .values()
                .any(|service| service.start.spec.labels.name.as_ref() == Some(program))
        };
        let mut owners = BTreeMap::new();
        for row in listing::ask(target)? {
            if !row.name.as_ref().is_some_and(is_replaced) {
                let owner = row.name.unwrap_or(row.command);
                owners.extend(row.ports.into_iter().map(|port| (port, owner.clone())));
            }
        }
        let mut failures = Vec::new();
        for (name, service) in &self.services {
            for port in service.start.spec.options.published.iter().flatten() {
                if let Some(owner) = owners.insert((port.port, port.proto), format!("the service {name}")) {
                    let message = format!(
                        "port {} is taken by {}\nhint: publish another port",
                        port.port,
                        plain(&owner)
                    );
                    failures.push(of_service(name)(Failed::new(REFUSED, message)));
                }
            }
        }
        all_of(failures)
    }

    /// The paths of all volumes that the services write, or read from the cluster.
    pub fn needed_volumes(&self) -> BTreeSet<&String> {
        let all = self.services.values().flat_map(|service| &service.start.spec.volumes);
        let is_volume = |path: &&String| {
            self.volumes.contains_key(*path)
                || self.surroundings.new_directories.contains(*path)
                || Path::new(path).starts_with(dunlin_proto::containers::NAMED_VOLUMES)
        };
        all.filter(is_volume).collect()
    }

    /// Whether the file says that this volume belongs to somebody else.
    pub fn is_external(&self, path: &str) -> bool {
        self.file
            .volumes
            .values()
            .any(|volume| volume.external && mounts::named(&volume.name) == path)
    }

    fn check_volumes(&self, imports: bool) -> Result<(), Failed> {
        let mut failures = Vec::new();
        let mut refuse =
            |why: String, hint: &str| failures.push(Failed::new(REFUSED, format!("{}\nhint: {hint}", plain(&why))));
        let needed = self.needed_volumes();
        for path in &needed {
            match (self.volumes.get(*path), docker::volume_like(path)) {
                (Some(row), _) if self.mirror.is_some() && row.mirror.is_none() && !row.programs.is_empty() => refuse(
                    format!("{path} has one copy, and cannot become a mirror while it is used"),
                    "give `dunlin compose down` first, which keeps the data",
                ),
                (Some(_), _) => {}
                (None, Some(theirs)) if !imports => refuse(
                    format!("{path} would begin empty, although {} has data", theirs.display()),
                    "--import copies that data, and leaves it as it is",
                ),
                (None, None) if self.is_external(path) => refuse(
                    format!("the external volume {path} does not exist"),
                    "`dunlin run --volume PATH -- true` makes an empty one",
                ),
                (None, _) => {}
            }
        }
        let new_volumes = needed.iter().filter(|path| !self.volumes.contains_key(**path)).count();
        let new_containers = self
            .services
            .values()
            .filter(|service| service.step == Step::Create)
            .count();
        let most = dunlin_cluster::register::MAX_VOLUMES;
        if self.volumes.len() + new_volumes + new_containers > most {
            let why = format!("a cluster has at most {most} volumes and containers");
            refuse(why, "`dunlin images prune` removes the ended containers");
        }
        all_of(failures)
    }
}

/// Whether the rest of a `--copy` names this path.
fn is_at(rest: &str, point: &str) -> bool {
    rest.split_once(':')
        .is_some_and(|(path, _)| Path::new(path) == Path::new(point))
}

fn content(origin: &Origin, source: &Source) -> Result<Vec<u8>, Failed> {
    match origin {
        Origin::Text(text) => Ok(text.clone().into()),
        Origin::Variable(key) => source.variable(key)?.ok_or_else(|| {
            let message = format!(
                "the variable {} of a secret is not set\nhint: set it in .env",
                plain(key)
            );
            Failed::new(USAGE, message)
        }),
    }
}

/// A project keeps its two copies, so that a later `up` without the option loses nothing.
fn mirror_wish(args: &UpArgs, file: &ComposeFile, project: &Project) -> Result<Option<MirrorWish>, Failed> {
    let bad = |why: &str| Failed::new(USAGE, format!("x-dunlin: {why}"));
    let of_file = match file.extension.copies.as_ref().map(ToString::to_string).as_deref() {
        Some("1") => Some(1),
        Some("2") => Some(2),
        Some(_) => return Err(bad("copies is 1 or 2")),
        None => None,
    };
    let size = file
        .extension
        .volume_size
        .as_ref()
        .map(|size| volumes::size(&size.to_string()));
    let bytes = args.volume_size.or(size.transpose().map_err(|why| bad(&why))?);
    match args.copies.or(of_file) {
        Some(1) if project.is_mirrored => {
            let message = "the volumes of this project are mirrors\nhint: leave the number of copies out";
            Err(Failed::new(REFUSED, message))
        }
        copies => Ok((copies == Some(2) || project.is_mirrored).then_some(MirrorWish { bytes })),
    }
}
