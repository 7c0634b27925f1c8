//! Tests of the pager on the real kernel.

mod basics;
mod changes;
mod chaos;
mod holders;
mod kernel;
mod rig;
mod segments;
mod shared;
