//! Starts one run, for `dunlin run` and for `dunlin compose`.

use super::{RunArgs, copies};
use crate::connect::lost;
use crate::exit::{self, Failed, USAGE};
use crate::text::{plain, plain_problem};
use crate::{Target, images, limits, output};
use clap::{Args, Command, FromArgMatches};
use dunlin_images::copied::FileCopy;
use dunlin_lab::control::Connection;
use dunlin_proto::containers::{Container, ContainerId, CopiedFiles};
use dunlin_proto::control::{ProgramRequest, Reply, Request, RunSpec};
use dunlin_proto::ids::Pid;

/// A run whose command line has been read. Nothing has been made for it yet.
#[derive(Debug, Clone)]
pub struct Start {
    pub spec: RunSpec,
    pub copies: Vec<FileCopy>,
}

impl Start {
    /// It reads the umask, so no other thread may exist.
    pub(super) fn of(mut args: RunArgs, target: &Target) -> Result<Start, Failed> {
        let mut copies = std::mem::take(&mut args.copy);
        let spec = super::spec(args, target.names_daemon())?;
        if spec.options.kept.has_init {
            copies.push(copies::init()?);
        }
        Ok(Start { spec, copies })
    }

    /// Reads the words that follow `dunlin run`.
    pub fn parse(words: &[String], target: &Target) -> Result<Start, Failed> {
        let command = RunArgs::augment_args(Command::new("run").no_binary_name(true));
        let args = command
            .try_get_matches_from(words)
            .and_then(|matches| RunArgs::from_arg_matches(&matches));
        let args = args.map_err(|error| {
            let text = error.to_string();
            let first_line = text.lines().next().unwrap_or_default();
            Failed::new(USAGE, plain(first_line.trim_start_matches("error: ")))
        })?;
        Start::of(args, target)
    }

    /// The id of its new container.
    pub fn container(&self) -> Option<ContainerId> {
        match self.spec.container {
            Some(Container::New { id, .. }) => Some(id),
            Some(Container::Of(_)) | None => None,
        }
    }

    /// Whether one of its mounts is at or above a path of its container.
    pub fn has_mount_at(&self, path: &str) -> bool {
        let Some(Container::New { points, .. }) = &self.spec.container else {
            return false;
        };
        let in_memory = self.spec.options.tmpfs.iter().map(|tmpfs| &tmpfs.point);
        let copied = self.copies.iter().map(|copy| &copy.point);
        let mut all = points.iter().chain(in_memory).chain(copied);
        all.any(|point| std::path::Path::new(path).starts_with(point))
    }

    /// A hash of its copied files. Fails if they cannot be copied.
    pub fn digest_of_copies(&self) -> Result<blake3::Hash, Failed> {
        copies::digest(&self.copies)
    }

    /// Fails if the daemon would refuse its container. The node must have the image, and the run must name that by its id.
    pub fn check(&self, target: &Target) -> Result<(), Failed> {
        let mut spec = self.spec.clone();
        spec.options.kept.copies = Some(self.copied_files(String::new()));
        match target.ask_about(ProgramRequest::Check(Box::new(spec)))? {
            Reply::Done => Ok(()),
            other => Err(exit::unexpected(other)),
        }
    }

    fn copied_files(&self, image: String) -> CopiedFiles {
        CopiedFiles {
            image,
            points: self.copies.iter().map(|copy| copy.point.clone()).collect(),
        }
    }

    /// Fetches its image, and starts it. Returns the connection for its streams. After a failure, it has left no container.
    pub fn begin(mut self, target: &Target) -> Result<(Connection, Pid), Failed> {
        limits::check_holders(self.spec.limits, target)?;
        if let Some(Container::New { image, .. }) = &mut self.spec.container {
            *image = images::get(image, target)?;
        }
        let mut packed = None;
        if !self.copies.is_empty() {
            self.digest_of_copies()?;
            let store = images::store(target)?;
            let image = store
                .add_copies(&self.copies)
                .map_err(images::about("its copied files"))?;
            self.spec.options.kept.copies = Some(self.copied_files(image.id.clone()));
            packed = Some((store, image));
        }
        let container = self.container();
        let started = request(self.spec, target);
        if let Some(id) = container.filter(|_| started.is_err()) {
            images::remove_container(id, target);
        }
        if let Some((store, image)) = packed.filter(|_| started.is_err()) {
            // The daemon may have removed it with the container.
            let _ = store.remove(&image);
        }
        started
    }
}

fn request(spec: RunSpec, target: &Target) -> Result<(Connection, Pid), Failed> {
    let mut connection = target.connect()?;
    connection
        .send(&Request::Run(spec))
        .map_err(|error| lost(&connection, &error))?;
    loop {
        match connection.receive().map_err(|error| lost(&connection, &error))? {
            Reply::Started { pid } => return Ok((connection, pid)),
            Reply::Output { stream, bytes } => drop(output::write(stream, &bytes)?),
            Reply::Warning(problem) => exit::say(&format!("warning: {}", plain_problem(&problem))),
            other => return Err(exit::unexpected(other)),
        }
    }
}
