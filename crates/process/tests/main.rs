//! Tests on real processes, as root.

mod dirty;
mod layouts;
mod loss;
mod pause;
mod writes;
