//! The shm service: /dev/shm as one directory for the cluster. See docs/design/shm.md.
//!
//! The [service] is a FUSE file system over the nest's tmpfs, the [store]. It answers alone while a call concerns no other
//! node, and [asks the daemon](wire) otherwise. Mappings show the pages of the store.

pub mod service;
pub mod store;
pub mod wire;
