//! Tells whether this machine's kernel will do for a node, and how to get one that does.

/// PAGEMAP_SCAN came with this version.
const OLDEST: (u32, u32) = (6, 7);

/// What a kernel needs so that tracers can write to read-only pages.
pub const OVERRIDE_HINT: &str = "boot with proc_mem.force_override=ptrace, in place of never";

/// The release of the running kernel.
pub fn release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// How to get a newer kernel. `None` if the running one will do.
pub fn remedy() -> Option<String> {
    let system = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    remedy_for(&release(), &system)
}

/// Says why the kernel is unfit for a node, with a hint. `None` if it will do.
pub fn complaint() -> Option<String> {
    too_old().or_else(never_overrides)
}

/// The complaint about an old kernel.
pub fn too_old() -> Option<String> {
    remedy().map(|remedy| format!("Linux {} is too old for a node\nhint: {remedy}", release()))
}

/// The complaint about a kernel on which no process can be restored. Each has written pages that are read-only by now.
pub fn never_overrides() -> Option<String> {
    let is_never = dunlin_sys::probe::tracer_overrides_protections() == Ok(false);
    is_never.then(|| {
        format!("this kernel lets no tracer write to read-only pages, so no program could move\nhint: {OVERRIDE_HINT}")
    })
}

/// `system` is the text of os-release(5).
fn remedy_for(release: &str, system: &str) -> Option<String> {
    if version(release).is_some_and(|version| version >= OLDEST) {
        return None;
    }
    let has = |line: &str| system.lines().any(|other| other.replace('"', "") == line);
    let mut remedy = format!("boot Linux {}.{} or later", OLDEST.0, OLDEST.1);
    if has("ID=debian") && has("VERSION_ID=12") {
        let flavour = if release.contains("-cloud-") {
            "cloud-amd64"
        } else {
            "amd64"
        };
        remedy += &format!(
            ": upgrade to Debian 13, or add bookworm-backports to apt's sources, give `apt update && apt install -t \
             bookworm-backports linux-image-{flavour}`, and reboot"
        );
    } else if has("ID=ubuntu") && has("VERSION_ID=22.04") {
        remedy += ": give `apt install linux-generic-hwe-22.04`, and reboot";
    }
    Some(remedy)
}

fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_as_numbers() {
        assert_eq!(version("6.18.44-fc-v445"), Some((6, 18)));
        assert!(version("6.10.0").unwrap() > (6, 7));
        assert!(version("5.15.0-91-generic").unwrap() < (6, 7));
        assert_eq!(version("unknown"), None);
    }

    #[test]
    fn debian_12_is_sent_to_its_backports() {
        let debian = "NAME=\"Debian GNU/Linux\"\nVERSION_ID=\"12\"\nID=debian\n";
        let remedy = |release| remedy_for(release, debian);
        assert!(
            remedy("6.1.0-37-amd64")
                .unwrap()
                .contains("-t bookworm-backports linux-image-amd64")
        );
        assert!(
            remedy("6.1.0-37-cloud-amd64")
                .unwrap()
                .contains("linux-image-cloud-amd64")
        );
        assert_eq!(remedy("6.12.38+deb12-amd64"), None);
        assert_eq!(remedy_for("5.14.0", "ID=rhel\n").unwrap(), "boot Linux 6.7 or later");
    }
}
