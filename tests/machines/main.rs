//! Tests on two emulated Debian machines with systemd, NFS and the package, and a third host (`site`).
//!
//! Emulation is slow. `scripts/test` runs `readme` alone, and `scripts/soak` the tests below `soak`.

mod manual;
mod readme;
mod site;
mod soak;
#[allow(dead_code, reason = "the tests in labs use the rest")]
#[path = "../support/mod.rs"]
mod support;
