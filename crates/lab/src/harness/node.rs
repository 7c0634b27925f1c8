//! One node of a lab, as a test uses it.

use super::{LONGEST_MOVE, Lab, Run};
use crate::control::Connection;
use dunlin_proto::control::RunSpec;
use dunlin_proto::control::{ProcessRow, Reply, Request};
use dunlin_proto::ids::Pid;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::ffi::OsStringExt;
use std::process::Output;

/// One node of a lab.
#[derive(Debug, Clone, Copy)]
pub struct Node<'a> {
    pub(super) lab: &'a Lab,
    pub(super) name: &'a str,
}

impl Node<'_> {
    /// Starts a program on this node, with pipes as its standard streams.
    #[track_caller]
    pub fn run<S: AsRef<OsStr>>(&self, argv: &[S]) -> Run {
        self.run_as(spec(argv))
    }

    /// Starts a program as specified. It must not be detached.
    #[track_caller]
    pub fn run_as(&self, spec: RunSpec) -> Run {
        assert!(!spec.detach, "a detached run has no streams to return");
        let mut connection = self.connect();
        let pid = self.start(&mut connection, spec);
        Run::new(connection, pid)
    }

    /// Starts a program on this node. Its output goes to a log.
    #[track_caller]
    pub fn run_detached<S: AsRef<OsStr>>(&self, argv: &[S]) -> Pid {
        self.run_detached_as(spec(argv))
    }

    /// Starts a program as specified, but detached: its output goes to a log.
    #[track_caller]
    pub fn run_detached_as(&self, spec: RunSpec) -> Pid {
        let detached = RunSpec { detach: true, ..spec };
        self.start(&mut self.connect(), detached)
    }

    #[track_caller]
    fn start(&self, connection: &mut Connection, spec: RunSpec) -> Pid {
        let argv = spec
            .argv
            .iter()
            .map(|a| String::from_utf8_lossy(a).into_owned())
            .collect::<Vec<_>>();
        connection
            .send(&Request::Run(spec))
            .expect("the daemon takes the request");
        match self.receive(connection) {
            Reply::Started { pid } => pid,
            other => panic!("run {argv:?} on {}: {other:?}", self.name),
        }
    }

    /// All processes of the cluster, as this node reports them.
    #[track_caller]
    pub fn ps(&self) -> Vec<ProcessRow> {
        match self.ask(&Request::Ps {
            local: false,
            load: false,
        }) {
            Reply::Processes { rows, .. } => rows,
            other => panic!("ps on {}: {other:?}", self.name),
        }
    }

    /// The output of a detached run so far.
    #[track_caller]
    pub fn logs(&self, pid: Pid) -> String {
        let mut connection = self.connect();
        connection
            .send(&Request::Logs {
                pid,
                follow: false,
                tail: None,
            })
            .expect("the daemon takes the request");
        let mut text = Vec::new();
        loop {
            match self.receive(&mut connection) {
                Reply::Output { bytes, .. } => text.extend(bytes),
                Reply::Done => return String::from_utf8_lossy(&text).into_owned(),
                other => panic!("logs {pid}: {other:?}"),
            }
        }
    }

    /// Runs a command in this node's network namespace.
    #[track_caller]
    pub fn exec(&self, command: &[&str]) -> Output {
        let mut arguments = vec!["lab", "exec", self.name, "--"];
        arguments.extend(command);
        self.lab.dunlin(&arguments)
    }

    /// Sends a request that has one answer, and returns it.
    #[track_caller]
    pub fn ask(&self, request: &Request) -> Reply {
        let mut connection = self.connect();
        if !matches!(request, Request::Wait { .. }) {
            connection.set_timeout(LONGEST_MOVE).expect("a socket has timeouts");
        }
        connection.send(request).expect("the daemon takes the request");
        self.receive(&mut connection)
    }

    /// A new connection to this node's daemon.
    #[track_caller]
    pub fn connect(&self) -> Connection {
        let socket = self.lab.layout.control_socket(self.name);
        Connection::open(&socket).unwrap_or_else(|e| panic!("{}: {e}", socket.display()))
    }

    #[track_caller]
    pub(super) fn receive(&self, connection: &mut Connection) -> Reply {
        connection
            .receive()
            .unwrap_or_else(|e| panic!("the daemon of {} does not answer: {e}", self.name))
    }
}

/// The specification of a run with this command, the test's own environment and the working directory `/`.
pub fn spec<S: AsRef<OsStr>>(argv: &[S]) -> RunSpec {
    let environment =
        std::env::vars_os().map(|(key, value)| [key.into_vec(), b"=".to_vec(), value.into_vec()].concat());
    RunSpec {
        argv: argv.iter().map(|a| a.as_ref().as_bytes().to_vec()).collect(),
        env: environment.collect(),
        cwd: b"/".to_vec(),
        umask: 0o022,
        detach: false,
        tty: None,
        takes_files: true,
        ..RunSpec::default()
    }
}
