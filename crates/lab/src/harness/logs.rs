//! Keeps the logs of a test that fails, because its lab is removed with them.

use super::Lab;
use std::path::PathBuf;
use std::{env, fs, io};

/// How much of each log a test prints.
const SHOWN_BYTES: usize = 3000;

/// Saves a log below `failed` in the target directory. Returns a text that tells where it is, and how it ends.
pub fn keep_log(name: &str, log: &[u8]) -> String {
    let place = match save(name, log) {
        Ok(path) => path.display().to_string(),
        Err(error) => format!("{name}, which could not be kept: {error}"),
    };
    let end = String::from_utf8_lossy(&log[log.len().saturating_sub(SHOWN_BYTES)..]);
    format!("--- the end of {place}\n{end}")
}

fn save(name: &str, log: &[u8]) -> io::Result<PathBuf> {
    // target/PROFILE/deps/TEST-hash
    let test = env::current_exe()?;
    let target = test.ancestors().nth(3).ok_or(io::ErrorKind::NotFound)?;
    let path = target.join("failed").join(name);
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(&path, log)?;
    Ok(path)
}

impl Lab {
    /// Keeps the logs of each node's daemon, init and services, and prints their ends.
    pub(super) fn keep_logs(&self) {
        for node in self.layout.nodes_on_disk() {
            for entry in fs::read_dir(self.layout.node_dir(&node))
                .into_iter()
                .flatten()
                .flatten()
            {
                let name = format!("{}/{node}/{}", self.name(), entry.file_name().display());
                if name.ends_with(".log")
                    && let Ok(log) = fs::read(entry.path())
                    && !log.is_empty()
                {
                    eprintln!("{}", keep_log(&name, &log));
                }
            }
        }
    }
}
