//! The directories that the configuration names.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Makes the directory that this key of the configuration names, if it does not exist. A directory that others than its
/// owner may enter is refused, because dunlin has not made it.
pub fn make_private(key: &str, directory: &Path) -> io::Result<()> {
    if !directory.exists() {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    }
    if fs::metadata(directory)?.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "others than root may enter {key} {}; hint: name a directory that only dunlin uses",
            directory.display()
        )));
    }
    Ok(())
}
