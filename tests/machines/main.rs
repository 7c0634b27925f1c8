//! Tests on two emulated Debian machines with systemd, NFS and the package, and a third host (`site`).
//!
//! Emulation is slow. `scripts/test --all` runs `readme` and `encryption`, and `scripts/soak` the tests below `soak`.

mod encryption;
mod manual;
mod readme;
mod site;
mod soak;
#[allow(dead_code, reason = "the tests in labs use the rest")]
#[path = "../support/mod.rs"]
mod support;
