//! Loads the AppArmor profile of containers. It forbids what that of podman does. See apparmor.d(5).

use crate::tools;
use dunlin_proto::containers::PROFILE;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

const PARSER: &str = "/sbin/apparmor_parser";
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";
/// No rule allows a mount. A move gives a process files that were opened outside its mount namespace, which the flags allow.
const RULES: &str = "flags=(attach_disconnected, mediate_deleted) {
    capability, file, network, unix, umount,
    signal receive, signal send peer=@{profile_name},
    ptrace (readby, tracedby), ptrace (read, trace) peer=@{profile_name},
    deny /proc/[^0-9]** w,
    deny /sys/** wl,
    deny /sys/{firmware,kernel/security}/** r,
}";

/// Loads the profile, unless the kernel has it. Returns `false` on a machine without AppArmor.
pub fn load() -> io::Result<bool> {
    if !Path::new(LOADED).exists() || !Path::new(PARSER).exists() {
        return Ok(false);
    }
    if !std::fs::read_to_string(LOADED)?
        .lines()
        .any(|it| it.strip_suffix(" (enforce)") == Some(PROFILE))
    {
        dunlin_sys::stall::apart([], |[]| {
            let (input, mut text) = io::pipe()?;
            writeln!(text, "profile {PROFILE} {RULES}")?;
            drop(text);
            tools::run(Command::new(PARSER).args(["--replace", "--skip-cache"]).stdin(input))
        })?;
    }
    Ok(true)
}
