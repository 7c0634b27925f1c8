//! Init's record of what runs have done to the files of this node. [`RecordRequest`] tells more of each call.

use super::Nest;
use super::failure::unexpected;
use crate::wire::record::{Author, KnownService, Question, RecordAnswer, RecordRequest, StartFiles, Writer, Written};
use crate::wire::{Answer, Request};
use dunlin_proto::ids::Pid;
use dunlin_proto::traces::{RemoteTraces, Trace};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

impl Nest {
    /// Begins the record, unless it has begun. The records of services are kept in the directory `journals`.
    pub fn record_writes(&self, except: &[PathBuf], journals: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let except = except.iter().map(|path| path.as_os_str().as_bytes().to_vec());
        let request = Request::Record(RecordRequest::Begin(except.collect()));
        self.0.connection.ask(request, journals.as_slice()).map(drop)
    }

    /// The record of a run or a service, with all changes from before this call.
    pub fn written(&self, question: Question) -> io::Result<Written> {
        match self.ask_recorder(RecordRequest::Written(question))? {
            Answer::Record(RecordAnswer::Written(written)) => Ok(written),
            other => Err(unexpected(other)),
        }
    }

    /// The runs with processes here that have changed anything.
    pub fn writers(&self) -> io::Result<Vec<Writer>> {
        match self.ask_recorder(RecordRequest::Writers)? {
            Answer::Record(RecordAnswer::Writers(writers)) => Ok(writers),
            other => Err(unexpected(other)),
        }
    }

    /// Records what a run or a service has done where init could not see it.
    pub fn add_traces(&self, author: Author, traces: Vec<Trace>) -> io::Result<()> {
        self.ask_recorder(RecordRequest::Add(author, traces)).map(drop)
    }

    /// Records what the file service has changed for other nodes.
    pub fn add_remote_traces(&self, traces: Vec<RemoteTraces>) -> io::Result<()> {
        self.ask_recorder(RecordRequest::AddRemote(traces)).map(drop)
    }

    /// Tells that a run has the files of this node on another node, and which it has open for writing. It does not wait.
    pub fn note_away(&self, run: Pid, since_ms: u64, open: Vec<Trace>) -> io::Result<()> {
        let tell = |request| self.0.connection.tell(Request::Record(request), &[]);
        if !open.is_empty() {
            tell(RecordRequest::Add(Author::Run(run), open))?;
        }
        tell(RecordRequest::Away(run, since_ms))
    }

    /// Tells which services there are. It does not wait.
    pub fn note_services(&self, services: Vec<KnownService>) -> io::Result<()> {
        let request = Request::Record(RecordRequest::Services(services));
        self.0.connection.tell(request, &[])
    }

    /// Has init write the records of services to their journals.
    pub fn store_records(&self) -> io::Result<()> {
        self.ask_recorder(RecordRequest::Store).map(drop)
    }

    /// Has init record what a service opens, which is about to start. `living` are all services.
    pub fn announce_start(&self, service: u64, living: Vec<u64>) -> io::Result<()> {
        self.ask_recorder(RecordRequest::AnnounceStart(service, living))
            .map(drop)
    }

    /// Tells the run of a service that has started or arrived, and adds to its start files.
    pub fn add_start_files(&self, service: u64, run: Option<Pid>, paths: Vec<Vec<u8>>) -> io::Result<()> {
        let files = StartFiles { run, paths };
        self.ask_recorder(RecordRequest::AddStartFiles(service, files))
            .map(drop)
    }

    /// Those files, if they are known.
    pub fn start_files(&self, service: u64) -> io::Result<Option<StartFiles>> {
        match self.ask_recorder(RecordRequest::StartFiles(service))? {
            Answer::Record(RecordAnswer::StartFiles(files)) => Ok(files),
            other => Err(unexpected(other)),
        }
    }

    fn ask_recorder(&self, request: RecordRequest) -> io::Result<Answer> {
        Ok(self.0.connection.ask(Request::Record(request), &[])?.answer)
    }
}
