//! Init's record of the files that runs have made or written.

use super::Nest;
use super::failure::unexpected;
use crate::wire::{Answer, Request, StartFiles, Written};
use dunlin_proto::ids::Pid;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

impl Nest {
    /// Begins the record, unless it has begun. Returns the device numbers of the mounts that it covers.
    pub fn record_writes(&self, except: &[PathBuf]) -> io::Result<Vec<u64>> {
        let except = except.iter().map(|it| it.as_os_str().as_bytes().to_vec()).collect();
        match self.0.connection.ask(Request::RecordWrites(except), &[])?.answer {
            Answer::Recorded(devices) => Ok(devices),
            other => Err(unexpected(other)),
        }
    }

    /// The record of the run with this first process.
    pub fn written(&self, run: Pid) -> io::Result<Written> {
        match self.0.connection.ask(Request::Written(run), &[])?.answer {
            Answer::Written(written) => Ok(written),
            other => Err(unexpected(other)),
        }
    }

    /// Records files that a run has brought along.
    pub fn add_written(&self, run: Pid, paths: Vec<Vec<u8>>) -> io::Result<()> {
        self.tell_recorder(Request::AddWritten(run, paths))
    }

    /// Has init record what a service opens, which is about to start. `living` are all services.
    pub fn announce_start(&self, service: u64, living: Vec<u64>) -> io::Result<()> {
        self.tell_recorder(Request::AnnounceStart(service, living))
    }

    /// Tells the run of a service that has started or arrived, and adds to its record.
    pub fn add_start_files(&self, service: u64, run: Option<Pid>, paths: Vec<Vec<u8>>) -> io::Result<()> {
        self.tell_recorder(Request::AddStartFiles(service, StartFiles { run, paths }))
    }

    /// That record, if there is one.
    pub fn start_files(&self, service: u64) -> io::Result<Option<StartFiles>> {
        match self.0.connection.ask(Request::StartFiles(service), &[])?.answer {
            Answer::StartFiles(files) => Ok(files),
            other => Err(unexpected(other)),
        }
    }

    fn tell_recorder(&self, request: Request) -> io::Result<()> {
        self.0.connection.ask(request, &[]).map(drop)
    }
}
