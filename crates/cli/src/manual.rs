//! The manual pages and the completions for shells, made from the command line's own description.

use crate::Cli;
use crate::exit::{self, FAILED, Failed, Outcome};
use clap::Args;
use clap_complete::Shell;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub struct ManualArgs {
    /// The directory
    directory: PathBuf,
}

/// Writes a page for dunlin, and one for each of its commands.
pub fn manual(args: &ManualArgs) -> Outcome {
    let pages = |directory: &Path| clap_mangen::generate_to(Cli::described(), directory);
    pages(&args.directory).map_err(|e| Failed::new(FAILED, format!("{}: {e}", args.directory.display())))?;
    Ok(0)
}

/// Prints the completions for a shell.
pub fn completions(shell: Shell) -> Outcome {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Cli::described(), "dunlin", &mut text);
    exit::print(&String::from_utf8_lossy(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_help_is_wrapped_twice() {
        for verb in Cli::described().get_subcommands() {
            let text = verb.get_after_help().map(ToString::to_string).unwrap_or_default();
            for (line, next) in text.lines().zip(text.lines().skip(1)) {
                assert!(line.len() <= 100 || next.is_empty(), "{}: {line}", verb.get_name());
            }
        }
    }
}
