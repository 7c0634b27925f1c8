//! What the kernel keeps for a process, and how each part of that is read and set. The crate `checkpoint` moves whole
//! processes with it.
//!
//! - [`image`] is the form in which a process travels. It contains the state of each part, and no part uses it.
//! - [`tracee`] makes a traced process run system calls.
//! - [`descriptors`] has a file for each kind of descriptor, with both directions.
//! - [`halts`] keeps a running process still while the daemon has copies of its descriptors.
//! - [`files`] finds files on the other node, with the rights of the process's user.
//! - [`confinement`] finds restrictions that a move cannot carry.
//! - [`memory`] reads the mappings of a process.
//! - [`machine`] bridges the differences between CPUs and between kernels.
//! - [`locks`] hands file locks from a process to its copy.
//! - [`loss`] ends a process when a part of its memory is lost.
//!
//! This crate knows no nodes and no connections, and does not decide when a process moves. The caller passes in what it
//! needs from its surroundings: [`surroundings::Namespace`] and [`descriptors::Kit`].

pub mod confinement;
pub mod descriptors;
pub mod error;
pub mod files;
pub mod halts;
pub mod hint;
pub mod image;
pub mod labels;
pub mod locks;
pub mod loss;
pub mod machine;
pub mod memory;
pub mod namespaces;
pub mod numbering;
pub mod obstacle;
pub mod parallel;
pub mod relaying;
pub mod semaphores;
pub mod settings;
pub mod sockets_network;
pub mod space;
pub mod steps;
pub mod stops;
pub mod surroundings;
pub mod suspects;
pub mod terminal;
pub mod tracee;
pub mod traits;
pub mod waiting;
