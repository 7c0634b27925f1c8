//! The messages about init's record of what runs write. A run is named by its first process. See docs/design/own-files.md.

use dunlin_proto::ids::Pid;
use dunlin_proto::traces::{RemoteTraces, Trace};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What the daemon asks or tells. The answer is `Done` unless another is named.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RecordRequest {
    /// Has init record what runs write, except at or below these paths. It may be repeated. The directory of the journals comes
    /// with it.
    Begin(Vec<Vec<u8>>),
    /// Asks for the record of one run or service. The answer is `Written`.
    Written(Question),
    /// Asks in which directories the runs with processes here have changed something. The answer is `Writers`.
    Writers,
    /// Adds to the record of a run or a service.
    Add(Author, Vec<Trace>),
    /// Adds what the file service has changed for other nodes.
    AddRemote(Vec<RemoteTraces>),
    /// A run has had the files of this node on another node. Unless that is known, it has been so since this Unix time in
    /// milliseconds.
    Away(Pid, u64),
    /// These are all services.
    Services(Vec<KnownService>),
    /// Has init write the journals now, because the node shuts down.
    Store,
    /// This service is about to start, and those are all services.
    AnnounceStart(u64, Vec<u64>),
    /// Adds to the start files of a service. That ends its `AnnounceStart`.
    AddStartFiles(u64, StartFiles),
    /// Asks for the start files of a service. The answer is `StartFiles`.
    StartFiles(u64),
}

/// What init answers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RecordAnswer {
    /// The request is carried out.
    Done,
    /// The record of a run.
    Written(Written),
    /// One for each run that has changed anything.
    Writers(Vec<Writer>),
    /// `None` if the service has not been on this node since its boot.
    StartFiles(Option<StartFiles>),
}

/// Whose record is meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The run with this first process. The last run of a service has the record of its service.
    Run(Pid),
    /// The service with this number.
    Service(u64),
}

/// Asks for a record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Question {
    /// Whose record it is.
    pub author: Author,
    /// What these users have changed from other nodes counts too, if the author has been away.
    pub users: BTreeSet<u32>,
    /// Whether its processes wait for the answer. They are then listed only if it has a name that exists.
    pub is_urgent: bool,
}

/// What a run has done to the files of this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Written {
    /// A path may come several times. One that is marked as removed does not exist.
    pub traces: Vec<Trace>,
    /// The files that other runs have written too, each with some processes of those.
    pub rivals: Vec<(Vec<u8>, Vec<Pid>)>,
    /// It grows whenever the traces of a crowded directory are forgotten.
    pub forgettings: u64,
    /// The processes and surrogates of the run, if it has any trace.
    pub members: Vec<Pid>,
}

/// A run with processes on this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Writer {
    /// Its first process.
    pub run: Pid,
    /// Its processes and surrogates.
    pub members: Vec<Pid>,
    /// Where it has changed a file or a name.
    pub directories: Vec<Vec<u8>>,
}

/// A service of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownService {
    /// Its number in the register.
    pub number: u64,
    /// A new service takes over the record of one that had the same title, as after `run --replace`.
    pub title: Title,
    /// Whether another node starts it with the files of this one.
    pub is_away: bool,
}

/// What a service is called.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Title {
    /// Its name.
    pub name: String,
    /// Its user.
    pub user: u32,
}

/// The files that a service has opened at its starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StartFiles {
    /// The first process of its last run on this node.
    pub run: Option<Pid>,
    /// The files may be gone since.
    pub paths: Vec<Vec<u8>>,
}
