//! The hardware that a machine can have, and the files of `scripts/machine-image`.

use super::{repository, succeed};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::process::Command;

/// A build of Debian's kernel for clouds.
#[derive(Clone, Copy, Debug, Hash)]
pub enum Kernel {
    /// That of Debian 13.
    Stable,
    /// The newest one of Debian 13's backports.
    Backport,
}

/// What a machine runs on.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Hardware {
    /// A model with changes, as qemu's `-cpu` takes it.
    pub cpu: &'static str,
    pub kernel: Kernel,
}

/// Without ERMS, Linux and glibc do not copy byte by byte, which is slow in emulation.
const HASWELL: Hardware = Hardware {
    cpu: "Haswell-v4,-erms",
    kernel: Kernel::Stable,
};

/// Two equal machines, for a scenario that needs the same kernel on both.
pub const ALIKE: [Hardware; 2] = [HASWELL; 2];

/// Two kernels and two CPU models. Programs have the same instructions on both, so they can move in both directions.
pub const UNLIKE: [Hardware; 2] = [
    HASWELL,
    Hardware {
        cpu: "Broadwell-v4,-erms,-adx,-rdseed,-3dnowprefetch,-smap",
        kernel: Kernel::Backport,
    },
];

impl Kernel {
    /// The directory with `vmlinuz` and `initrd`.
    pub(super) fn directory(self) -> PathBuf {
        directory().join(match self {
            Kernel::Stable => "kernels/stable",
            Kernel::Backport => "kernels/backport",
        })
    }
}

/// The directory that `scripts/machine-image` has filled.
pub fn directory() -> PathBuf {
    let named = std::env::var_os("DUNLIN_MACHINES");
    let directory = named.map_or_else(|| repository().join("target/machines"), PathBuf::from);
    assert!(
        directory.join("disk.made").exists(),
        "there is no image in {}\nhint: scripts/machine-image makes it",
        directory.display()
    );
    directory.canonicalize().expect("it exists")
}

/// The directory for the booted state of a machine. `devices` is all else that such a state depends on.
pub(super) fn saved(number: usize, hardware: Hardware, devices: &str) -> PathBuf {
    let emulator = succeed(Command::new("qemu-system-x86_64").arg("--version"));
    let mut hasher = DefaultHasher::new();
    (hardware, devices, emulator).hash(&mut hasher);
    let path = directory().join(format!("saved/n{number}-{:016x}", hasher.finish()));
    std::fs::create_dir_all(&path).expect("a directory for the state");
    path
}
