//! `dunlin checkpoints export` and `import`.

use super::programs;
use crate::Target;
use crate::connect::lost;
use crate::exit::{self, FAILED, Failed, Outcome, USAGE};
use crate::progress::ProgressLine;
use crate::text::{bytes, plain};
use clap::Args;
use dunlin_proto::control::{CheckpointRequest, CheckpointRow, Passphrase, Reply, Request};
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::path::PathBuf;

const MAX_PASSPHRASE_BYTES: u64 = 1024;
/// So much is sent between two looks at the progress.
const STEP_BYTES: u64 = 8 << 20;

#[derive(Debug, Args)]
pub struct PassphraseArgs {
    /// Take the passphrase from the first line of this file
    #[arg(long, value_name = "FILE")]
    passphrase_file: PathBuf,
}

impl PassphraseArgs {
    fn read(&self) -> Result<Passphrase, Failed> {
        let file = File::open(&self.passphrase_file);
        let text = file.and_then(|file| io::read_to_string(file.take(MAX_PASSPHRASE_BYTES + 1)));
        let unfit = |why: &str| {
            let path = plain(&self.passphrase_file.to_string_lossy());
            Failed::new(
                USAGE,
                format!("{path}: {why}\nhint: `openssl rand -base64 24 >FILE` makes a passphrase"),
            )
        };
        let text = text.map_err(|error| unfit(&error.to_string()))?;
        match text.trim_start_matches('\u{feff}').lines().next() {
            None | Some("") => Err(unfit("its first line is empty")),
            Some(_) if text.len() as u64 > MAX_PASSPHRASE_BYTES => Err(unfit("it has more than 1024 bytes")),
            Some(line) => Ok(Passphrase(line.into())),
        }
    }
}

pub(super) fn export(row: &CheckpointRow, passphrase: &PassphraseArgs, target: &Target) -> Outcome {
    let mut output = io::stdout().lock();
    if output.is_terminal() {
        return Err(Failed::new(USAGE, "an export is no text\nhint: add >FILE"));
    }
    let request = Request::Checkpoints(CheckpointRequest::Export(row.id, passphrase.read()?));
    let (mut line, mut written) = (ProgressLine::new(), 0);
    let unwritten = |error: io::Error| Failed::new(FAILED, format!("the export is not whole: {error}"));
    let last = target.follow(&request, |reply| {
        if let Reply::Chunk(chunk) = reply {
            output.write_all(&chunk).map_err(unwritten)?;
            written += chunk.len() as u64;
            line.show_text(&format!(
                "exporting: {} of {}",
                bytes(written.min(row.bytes)),
                bytes(row.bytes)
            ));
        }
        Ok(())
    })?;
    match last {
        Reply::Done => output.flush().map(|()| 0).map_err(unwritten),
        other => Err(exit::unexpected(other)),
    }
}

pub(super) fn import(passphrase: &PassphraseArgs, target: &Target) -> Outcome {
    let mut input = io::stdin().lock();
    if input.is_terminal() {
        return Err(Failed::new(
            USAGE,
            "the export comes from the standard input\nhint: add <FILE",
        ));
    }
    let request = Request::Checkpoints(CheckpointRequest::Import(passphrase.read()?));
    let mut connection = target.connect()?;
    let opened = connection.send(&request).and_then(|()| connection.input());
    let mut socket = opened.map_err(|error| lost(&connection, &error))?;
    let (mut line, mut sent) = (ProgressLine::new(), 0);
    // A daemon that refuses the export stops reading, and tells why. So does one that misses its end.
    while let Ok(count @ 1..) = io::copy(&mut input.by_ref().take(STEP_BYTES), &mut socket) {
        sent += count;
        line.show_text(&format!("importing: {}", bytes(sent)));
    }
    let _ = socket.shutdown(Shutdown::Write);
    let reply = connection.receive().map_err(|error| lost(&connection, &error))?;
    drop(line);
    match reply {
        Reply::Checkpoints { ref rows, .. } if let [row] = &rows[..] => {
            exit::say("warning: this cluster cannot know whether the program runs in another one");
            exit::print(&format!("checkpoint {} of {} is imported\n", row.id, programs(row)))
        }
        other => Err(exit::unexpected(other)),
    }
}
