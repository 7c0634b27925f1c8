//! Keeps OCI images, and makes the files and the configuration of containers from them. See docs/design/containers.md.
//!
//! skopeo fetches images, umoci unpacks them, and crun reads the configuration.

pub mod apparmor;
pub mod bundle;
pub mod confinement;
pub mod copied;
mod copy;
mod inside;
pub mod layer;
pub mod names;
mod pull;
mod settings;
pub mod store;
mod stored;
mod tools;
mod users;

pub use settings::{HealthCheck, Settings, last_of_each_key};
pub use stored::Image;
