//! The scenarios that `scripts/soak` runs, one topic in a file.

mod containers;
mod disks;
mod kernels;
mod mirrors;
mod network;
mod nfs;
mod rolling;
mod round_trips;
mod site;
mod sleep;
mod systemd;
mod unlike;
mod update;
mod wireguard;
