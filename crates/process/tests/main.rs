//! Tests on real processes, as root.

mod borrowed;
mod dirty;
mod layouts;
mod loss;
mod pause;
mod writes;
