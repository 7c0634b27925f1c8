//! The command line of `dunlin compose up`.

use super::resolver::Source;
use crate::volumes;
use clap::Args;

/// `dunlin compose up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    #[command(flatten)]
    pub source: Source,
    /// Return when the services are healthy [default: show their output, and stop them at Ctrl-C]
    #[arg(short, long, visible_alias = "wait", overrides_with = "detach")]
    pub detach: bool,
    /// Check the project, and print the `dunlin run` of each service that would start; fetch and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// With 2, keep each volume on two nodes, and start each service elsewhere when its node dies [default: x-dunlin.copies, or 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=2))]
    pub copies: Option<u8>,
    /// Reserve so much of both disks for each new volume with 2 copies [default: x-dunlin.volume_size, or as for `dunlin run`]
    #[arg(long, value_name = "SIZE", value_parser = volumes::size)]
    pub volume_size: Option<u64>,
    /// Build the images of the services with `build`, although the cluster has them
    #[arg(long)]
    pub build: bool,
    /// Also replace the services that have not changed
    #[arg(long)]
    pub force_recreate: bool,
    /// Remove the services that the file does not have any more; their volumes stay
    #[arg(long)]
    pub remove_orphans: bool,
    /// Begin each new volume as a copy of the volume of that name that Docker or podman has on this machine
    #[arg(long)]
    pub import: bool,
    /// Only these services, and those that they depend on
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}
