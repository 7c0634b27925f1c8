//! Tests on real processes, as root.

mod borrowed;
mod dirty;
mod loss;
mod pause;
