//! The scenarios that `scripts/soak` runs, one topic in a file.

mod kernels;
mod nfs;
mod network;
mod site;
mod systemd;
mod unlike;
