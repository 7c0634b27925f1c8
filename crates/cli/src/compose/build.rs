//! Gets the image of each service: from the cluster, from its registry, or by podman-build(1).

use super::file::{Build, ComposeFile};
use super::{no_service, of_service};
use crate::exit::{self, FAILED, Failed, NOT_THERE, Outcome};
use crate::text::plain;
use crate::{Target, images};
use dunlin_images::store::Store;
use dunlin_images::{Image, names};
use dunlin_proto::containers::ContainerRequest;
use dunlin_proto::control::Request;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

/// The image that a service names, or the name of the one that is built for it.
pub fn reference(file: &ComposeFile, service: &str) -> String {
    let built = || format!("localhost/{}-{service}", file.name).to_lowercase();
    file.services[service].image.clone().unwrap_or_else(built)
}

/// `dunlin compose pull`.
pub fn pull(file: &ComposeFile, chosen: &[String], target: &Target) -> Outcome {
    if let Some(name) = chosen.iter().find(|name| !file.services.contains_key(*name)) {
        return Err(no_service(name));
    }
    let store = images::store(target)?;
    let mut pulled = BTreeSet::new();
    for (name, service) in file
        .services
        .iter()
        .filter(|(name, _)| chosen.is_empty() || chosen.contains(name))
    {
        let is_fetched = service.build.is_none() && service.pull_policy.as_deref() != Some("never");
        if is_fetched && pulled.insert(reference(file, name)) {
            let image = images::pull(&store, &reference(file, name), target).map_err(of_service(name))?;
            exit::print(&format!("{} has the image {:.12}\n", plain(name), image.id))?;
        }
    }
    Ok(0)
}

/// The image with which a service starts. With `rebuilds`, one that has a `build` is built although it exists.
pub fn obtain(file: &ComposeFile, name: &str, rebuilds: bool, store: &Store, target: &Target) -> Result<Image, Failed> {
    let service = &file.services[name];
    let reference = reference(file, name);
    let found = || images::find(store, &reference, target);
    match (&service.build, service.pull_policy.as_deref()) {
        (Some(recipe), policy) if rebuilds || policy == Some("build") => build(recipe, &reference, store, target),
        (Some(recipe), _) => found()?.map_or_else(|| build(recipe, &reference, store, target), Ok),
        (None, Some("always")) => images::pull(store, &reference, target),
        (None, Some("never")) => found()?.ok_or_else(|| {
            let message = format!(
                "the cluster lacks the image {}\nhint: `dunlin images pull` fetches it",
                plain(&reference)
            );
            Failed::new(NOT_THERE, message)
        }),
        (None, _) => found()?.map_or_else(|| images::pull(store, &reference, target), Ok),
    }
}

fn build(recipe: &Build, reference: &str, store: &Store, target: &Target) -> Result<Image, Failed> {
    let name = names::full(reference);
    exit::say(&format!("building {}", plain(&name)));
    let archive = store.scratch_path("build");
    let build_and_pull = || {
        // Only Docker's format keeps a HEALTHCHECK.
        podman(build_command(recipe, &name).map_err(cannot_build)?)?;
        let mut save = Command::new("podman");
        save.args(["save", "--quiet", "--format", "docker-archive", "--output"])
            .arg(&archive)
            .arg(&name);
        podman(save)?;
        let pulled = store.pull(&format!("docker-archive:{}", archive.display()));
        pulled.map_err(images::about(&name))
    };
    let image = build_and_pull();
    // A failed build has left none.
    let _ = std::fs::remove_file(&archive);
    let image = image?;
    store.give_name(&image, &name).map_err(images::about(&name))?;
    let id = image.id.clone();
    target.ask(&Request::Containers(ContainerRequest::Pulled { name, id }))?;
    Ok(image)
}

fn build_command(recipe: &Build, name: &str) -> io::Result<Command> {
    let mut command = Command::new("podman");
    command.args(["build", "--format", "docker", "--tag", name]);
    for (key, value) in &recipe.args {
        command.args(value.iter().map(|value| format!("--build-arg={key}={value}")));
    }
    command.args(recipe.target.iter().map(|stage| format!("--target={stage}")));
    command.args(recipe.network.iter().map(|network| format!("--network={network}")));
    command.args(recipe.no_cache.then_some("--no-cache"));
    command.args(recipe.pull.then_some("--pull-always"));
    if let Some(text) = &recipe.dockerfile_inline {
        let mut file = std::fs::File::from(rustix::fs::memfd_create("Dockerfile", rustix::fs::MemfdFlags::CLOEXEC)?);
        file.write_all(text.as_bytes())?;
        io::Seek::rewind(&mut file)?;
        command.arg("--file=-").stdin(file);
    } else if let Some(file) = recipe
        .dockerfile
        .as_ref()
        .filter(|_| Path::new(&recipe.context).is_absolute())
    {
        command.arg("--file").arg(Path::new(&recipe.context).join(file));
    }
    command.arg("--").arg(&recipe.context);
    Ok(command)
}

fn cannot_build(error: io::Error) -> Failed {
    Failed::new(
        FAILED,
        format!("podman cannot be started: {error}\nhint: `build` needs it; apt install podman"),
    )
}

fn podman(mut command: Command) -> Result<(), Failed> {
    match command.stdout(io::stderr()).status().map_err(cannot_build)?.success() {
        true => Ok(()),
        false => Err(Failed::new(
            FAILED,
            "its image was not built\nhint: podman's reason stands above",
        )),
    }
}
