//! `dunlin images`, and the image of `dunlin run --image`. The command itself fetches images, with its caller's credentials.

use crate::Target;
use crate::exit::{self, FAILED, Failed, NOT_THERE, Outcome};
use crate::table::{Column, aligned};
use crate::text::{bytes, plain, plain_problem};
use clap::{Args, Subcommand};
use dunlin_images::store::Store;
use dunlin_images::{Image, names};
use dunlin_proto::containers::{ContainerId, ContainerRequest};
use dunlin_proto::control::{ProgramRequest, Reply, Request};
use dunlin_proto::problem::Problem;
use serde_json::json;
use std::io;

/// `dunlin images`.
#[derive(Debug, Args)]
pub struct ImagesArgs {
    /// Print the list as JSON
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Fetch an image, also if the cluster has one of that name; all nodes then take this one for the name
    Pull {
        /// A registry's image, oci:DIR:TAG, oci-archive:FILE or docker-archive:FILE
        #[arg(value_name = "REF")]
        reference: String,
    },
    /// Remove an image from this node; its containers go on
    Rm {
        /// A name or an id from the list
        #[arg(value_name = "REF")]
        name: String,
    },
    /// Remove the files of all containers that have ended, on all nodes; those of --volume stay
    ///
    /// A container also stays while it has data in a VOLUME of its image.
    Prune {
        /// Also remove the containers with data in a VOLUME of their image
        #[arg(short, long)]
        volumes: bool,
    },
}

/// Carries out the command.
pub fn images(args: ImagesArgs, target: &Target) -> Outcome {
    let store = store(target)?;
    match args.change {
        None => list(&store.list().map_err(about("the images"))?, args.json),
        Some(Change::Pull { reference }) => exit::print(&(pull(&store, &reference, target)?.id + "\n")),
        Some(Change::Rm { name }) => {
            let missing = || {
                Failed::new(
                    NOT_THERE,
                    format!(
                        "this node has no image {}\nhint: `dunlin images` lists them",
                        plain(&name)
                    ),
                )
            };
            let image = store.find(&name).map_err(about(&name))?.ok_or_else(missing)?;
            store.remove(&image).map_err(about(&name))?;
            exit::print(&format!("removed {}\n", image.id))
        }
        Some(Change::Prune { volumes }) => {
            let removed = match target.ask_about(ProgramRequest::Prune { with_data: volumes })? {
                Reply::Directories(all) => all,
                other => return Err(exit::unexpected(other)),
            };
            exit::print(&String::from_iter(
                removed.iter().map(|path| format!("removed {}\n", plain(path))),
            ))
        }
    }
}

/// The id of an image, which is fetched if the node lacks it. Warns of what its author does not expect.
pub fn get(reference: &str, target: &Target) -> Result<String, Failed> {
    let store = store(target)?;
    let image = match find(&store, reference, target)? {
        Some(image) => image,
        None => pull(&store, reference, target)?,
    };
    let settings = store.settings(&image).map_err(about(reference))?;
    if let Some(name) = settings
        .stop_signal
        .as_ref()
        .filter(|_| settings.stop_number().is_none())
    {
        exit::say(&format!(
            "warning: the image's stop signal {name:?} does not exist\nhint: name one by --stop-signal"
        ));
    }
    Ok(image.id)
}

/// The image that a reference means in this cluster, unless it must be pulled.
pub fn find(store: &Store, reference: &str, target: &Target) -> Result<Option<Image>, Failed> {
    if names::is_local(reference) {
        return store.find_local(reference).map_err(about(reference));
    }
    if let Some(image) = store.with_id(reference).map_err(about(reference))? {
        return Ok(Some(image));
    }
    let name = names::full(reference);
    let Some(id) = ask(ContainerRequest::LastPull(name.clone()), target)?.pop() else {
        return store.find(&name).map_err(about(&name));
    };
    // This node may still have an older image under that name.
    let image = store.with_id(&id).map_err(about(&name))?;
    if let Some(image) = &image {
        store.give_name(image, &name).map_err(about(&name))?;
    }
    Ok(image)
}

/// Fetches an image, and makes it the one that all nodes take for its name.
pub fn pull(store: &Store, reference: &str, target: &Target) -> Result<Image, Failed> {
    let name = names::full(reference);
    if !names::is_local(&name) {
        exit::say(&format!("pulling {}", plain(&name)));
    }
    let image = store.pull(reference).map_err(about(&name))?;
    if names::is_tag(&name) {
        let id = image.id.clone();
        ask(ContainerRequest::Pulled { name, id }, target)?;
    }
    Ok(image)
}

/// Removes the files of a container that has ended or has not started. A failure is only told.
pub fn remove_container(id: ContainerId, target: &Target) {
    if let Err(failed) = ask(ContainerRequest::Remove(Some(id)), target) {
        exit::say(&format!(
            "warning: the container's files stay until `dunlin images prune`: {}",
            failed.message
        ));
    }
}

fn list(all: &[Image], as_json: bool) -> Outcome {
    if as_json {
        return exit::print_json(&Vec::from_iter(
            all.iter()
                .map(|it| json!({"id": it.id, "names": it.names, "packed_bytes": it.packed_bytes})),
        ));
    }
    let row = |it: &Image| {
        [
            format!("{:.12}", it.id),
            bytes(it.packed_bytes),
            Vec::from_iter(it.names.iter().map(|it| plain(it))).join(", "),
        ]
    };
    exit::print(&aligned(
        &[Column::left("ID"), Column::right("PACKED"), Column::left("NAMES")],
        all.iter().map(row),
        None,
    ))
}

pub fn store(target: &Target) -> Result<Store, Failed> {
    Store::open(ask(ContainerRequest::Store, target)?.concat().into()).map_err(about("the images"))
}

fn ask(request: ContainerRequest, target: &Target) -> Result<Vec<String>, Failed> {
    match target.ask(&Request::Containers(request))? {
        Reply::Directories(all) => Ok(all),
        other => Err(exit::unexpected(other)),
    }
}

pub fn about(what: &str) -> impl FnOnce(io::Error) -> Failed {
    move |error| Failed::new(FAILED, plain_problem(&Problem::of(&error).about(what)))
}
