//! The scenarios that `scripts/soak` runs, one topic in a file.

mod kernels;
mod nfs;
mod site;
mod systemd;
