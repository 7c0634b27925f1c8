//! What differs between machines and matters to a program that runs already: the CPU, the kernel's vDSO, and the security
//! modules.
//!
//! - [`xsave`] lays the registers out for another CPU.
//! - [`vdso`] leads the calls of an old vDSO into a new one.
//! - [`frames`] finds running signal handlers that would return into either.
//! - [`origin`] keeps in a process what it has learned on the machine where it started.
//! - [`resolver`] keeps glibc from saving more registers than it has made room for.
//! - [`hiding`] keeps programs from using features of the CPU.

pub mod frames;
pub mod hiding;
pub mod origin;
pub mod resolver;
pub mod vdso;
pub mod xsave;

use crate::labels;
use dunlin_sys::cpu::{self, Component};
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::OnceLock;

/// A node's machine, as a source must know it before a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The features of its CPU, also the hidden ones.
    pub features: Vec<String>,
    /// Whether its node hides some of them from new programs.
    pub hides: bool,
    /// The layout of its XSAVE area.
    pub xsave: Vec<Component>,
    /// The hash of its vDSO.
    pub vdso_hash: [u8; 32],
    /// The functions of its vDSO.
    pub vdso_functions: Vec<String>,
    /// The security labels that processes of its nest get.
    pub labels: Vec<String>,
    /// Differs between machines, and after each boot.
    pub boot: String,
}

impl Machine {
    /// Describes this machine. `init` is the PID of the nest's init.
    pub fn here(init: i32, hides: bool) -> io::Result<Machine> {
        let vdso = vdso::here()?;
        Ok(Machine {
            features: features().to_vec(),
            hides,
            xsave: xsave::here().to_vec(),
            vdso_hash: vdso.hash(),
            vdso_functions: vdso.functions().unwrap_or_default().into_keys().collect(),
            labels: labels::of(&ProcDir::process(init))?,
            boot: boot(),
        })
    }

    /// Whether it is the machine on which this code runs, as in a lab.
    pub fn is_this_one(&self) -> bool {
        self.boot == boot()
    }
}

/// The features of this machine's CPU.
pub fn features() -> &'static [String] {
    static FEATURES: OnceLock<Vec<String>> = OnceLock::new();
    FEATURES.get_or_init(cpu::features)
}

fn boot() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}
