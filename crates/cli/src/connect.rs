//! Finds the daemon that a command is meant for: the one at `--socket`, else one of `--lab` and `--node`, else this
//! machine's own, else one of the lab named `lab`.

use crate::Target;
use crate::exit::{self, Failed, NOT_THERE, UNREACHABLE, USAGE};
use crate::text::plain_problem;
use dunlin_lab::control::{self, Connection};
use dunlin_lab::layout::is_node_name;
use dunlin_lab::{LabError, LabName, Layout};
use dunlin_proto::control::{ProcessRow, ProgramRequest, Reply, Request};
use dunlin_proto::ids::Pid;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The control socket of a machine's own daemon.
const MACHINE_SOCKET: &str = "/run/dunlin/control.sock";

impl Target {
    /// The lab that the user named, or `lab`.
    pub fn layout(&self) -> Result<Layout, LabError> {
        let name = self.lab.as_deref().map_or(Ok(LabName::default()), str::parse)?;
        Ok(Layout::new(name))
    }

    /// Whether the user has named a daemon.
    pub fn names_daemon(&self) -> bool {
        self.node.is_some() || self.socket.is_some()
    }

    /// The PID of a process that the user has named by its PID or its name.
    pub fn pid(&self, process: &str) -> Result<Pid, Failed> {
        if process.starts_with(|c: char| c.is_ascii_digit() || c == '-') {
            return crate::pid(process).map_err(|why| Failed::new(USAGE, format!("{process:?}: {why}")));
        }
        let (rows, silent) = self.survey()?;
        let named = Vec::from_iter(rows.iter().filter(|row| row.name.as_deref() == Some(process)));
        if let [one, other, ..] = named[..] {
            let message = format!(
                "processes {} and {} are both called {process}\nhint: give a PID",
                one.pid, other.pid
            );
            return Err(Failed::new(USAGE, message));
        }
        named.first().map(|row| row.pid).ok_or_else(|| {
            if !silent.is_empty() {
                let message = format!(
                    "{process} may run on a node whose daemon does not answer: {}\nhint: start that daemon; `dunlin nodes` shows it",
                    silent.join(", ")
                );
                return Failed::new(UNREACHABLE, message);
            }
            let message = format!(
                "no process is called {process}\nhint: `dunlin run --name` gives names; `dunlin ps` shows them"
            );
            Failed::new(NOT_THERE, message)
        })
    }

    /// The processes of the cluster that the user may see, without their loads.
    pub fn processes(&self) -> Result<Vec<ProcessRow>, Failed> {
        Ok(self.survey()?.0)
    }

    /// The same, with the nodes that have not answered.
    fn survey(&self) -> Result<(Vec<ProcessRow>, Vec<String>), Failed> {
        let request = Request::Ps {
            local: false,
            load: false,
        };
        match self.ask(&request)? {
            Reply::Processes { rows, silent } => Ok((rows, silent)),
            other => Err(exit::unexpected(other)),
        }
    }

    /// Connects to the daemon that the command is meant for.
    pub fn connect(&self) -> Result<Connection, Failed> {
        if let Some(socket) = &self.socket {
            return open(socket);
        }
        if self.lab.is_none() && Path::new(MACHINE_SOCKET).exists() {
            return self.machine();
        }
        let layout = self.layout()?;
        if self.lab.is_none() && layout.nodes_on_disk().is_empty() {
            return Err(no_daemon(&layout));
        }
        match &self.node {
            Some(node) => lab_node(&layout, node),
            None => any_of(&layout),
        }
    }

    /// Sends a request that has one answer, and returns the answer.
    pub fn ask(&self, request: &Request) -> Result<Reply, Failed> {
        let mut connection = self.connect()?;
        connection.ask(request).map_err(|e| lost(&connection, &e))
    }

    /// Sends a request, passes its replies to `each`, and returns the last one.
    pub fn follow(
        &self,
        request: &Request,
        mut each: impl FnMut(Reply) -> Result<(), Failed>,
    ) -> Result<Reply, Failed> {
        let mut connection = self.connect()?;
        connection.send(request).map_err(|e| lost(&connection, &e))?;
        loop {
            let reply = connection.receive().map_err(|e| lost(&connection, &e))?;
            if reply.is_last() {
                return Ok(reply);
            }
            each(reply)?;
        }
    }

    /// Sends a request, shows its warnings, and returns its last reply.
    pub fn ask_and_warn(&self, request: &Request) -> Result<Reply, Failed> {
        self.follow(request, |reply| {
            if let Reply::Warning(problem) = reply {
                exit::say(&format!("warning: {}", plain_problem(&problem)));
            }
            Ok(())
        })
    }

    /// The same, and shows its notes as its progress.
    pub fn ask_with_progress(&self, request: &Request) -> Result<Reply, Failed> {
        let mut line = crate::progress::ProgressLine::new();
        self.follow(request, |reply| {
            match reply {
                Reply::Note(stage) => line.show_text(&stage),
                Reply::Warning(problem) => {
                    line.clear();
                    exit::say(&format!("warning: {}", plain_problem(&problem)));
                }
                _ => {}
            }
            Ok(())
        })
    }

    /// Like [`Target::ask_and_warn`], for a request about a program.
    pub fn ask_about(&self, request: ProgramRequest) -> Result<Reply, Failed> {
        self.ask_and_warn(&Request::Programs(request))
    }

    /// Connects to this machine's daemon. If `--node` names a node of the lab named `lab`, connects to that one.
    fn machine(&self) -> Result<Connection, Failed> {
        let socket = Path::new(MACHINE_SOCKET);
        let Some(node) = &self.node else { return open(socket) };
        let lab = self.layout()?.control_socket(node);
        let is_of_lab = is_node_name(node) && lab.exists();
        match control::status(socket, Duration::from_secs(5)) {
            Ok(status) if status.name == *node && is_of_lab => Err(Failed::new(
                USAGE,
                format!(
                    "{node} is the daemon of this machine, and also a node of its lab\n\
                     hint: add `--lab lab` for the lab, or leave --node out for this machine"
                ),
            )),
            Ok(_) | Err(_) if is_of_lab => open(&lab),
            Ok(status) if status.name == *node => open(socket),
            Ok(status) => Err(Failed::new(
                NOT_THERE,
                format!(
                    "the daemon of this machine is {}, not {node}\nhint: give the command on {node}, or name a --lab",
                    status.name
                ),
            )),
            Err(why) => Err(Failed::new(
                UNREACHABLE,
                format!("the daemon at {MACHINE_SOCKET} {why}"),
            )),
        }
    }
}

/// The failure to report when a connection broke during a request.
pub fn lost(connection: &Connection, error: &io::Error) -> Failed {
    let socket = connection.socket().display();
    let why = match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            "closed the connection before it had answered".to_owned()
        }
        _ => format!("gave no readable answer: {error}"),
    };
    Failed::new(
        UNREACHABLE,
        format!("the daemon at {socket} {why}\nhint: its log is beside its socket"),
    )
}

/// The failure to report when this machine has neither a daemon nor a lab with the default name.
fn no_daemon(layout: &Layout) -> Failed {
    let others = Layout::all();
    let hint = match &others[..] {
        [] => format!(
            "`dunlin lab up` makes a cluster on this machine, to try things out; README.md tells how to make it a node \
             (its daemon listens at {MACHINE_SOCKET})"
        ),
        others => format!("name one of the labs that are up: --lab {}", others.join(", --lab ")),
    };
    let name = &layout.name;
    Failed::new(
        UNREACHABLE,
        format!("no dunlin runs on this machine: neither a node's daemon nor a lab named {name}\nhint: {hint}"),
    )
}

fn lab_node(layout: &Layout, node: &str) -> Result<Connection, Failed> {
    let nodes = layout.nodes_on_disk();
    if nodes.is_empty() {
        return Err(LabError::NoLab {
            name: layout.name.to_string(),
        }
        .into());
    }
    if !nodes.iter().any(|n| n == node) {
        let error = LabError::NoNode {
            lab: layout.name.to_string(),
            node: node.into(),
            nodes: nodes.join(", "),
        };
        return Err(error.into());
    }
    open(&layout.control_socket(node))
}

fn any_of(layout: &Layout) -> Result<Connection, Failed> {
    let nodes = layout.nodes_on_disk();
    if nodes.is_empty() {
        return Err(LabError::NoLab {
            name: layout.name.to_string(),
        }
        .into());
    }
    let sockets: Vec<PathBuf> = nodes.iter().map(|n| layout.control_socket(n)).collect();
    sockets.iter().find_map(|s| Connection::open(s).ok()).ok_or_else(|| {
        Failed::new(
            UNREACHABLE,
            format!(
                "no daemon of lab {} answers\nhint: `dunlin lab status --name {0}` says more",
                layout.name
            ),
        )
    })
}

fn open(socket: &Path) -> Result<Connection, Failed> {
    Connection::open(socket).map_err(|e| {
        let of_machine = socket == Path::new(MACHINE_SOCKET);
        let hint = match e.kind() {
            io::ErrorKind::PermissionDenied => "only those it lets in may talk to a daemon: try as root".to_owned(),
            _ if of_machine && !Layout::all().is_empty() => format!(
                "systemctl start dunlin starts this machine's daemon; --lab {} means the lab that is up",
                Layout::all().join(", --lab ")
            ),
            _ if of_machine => "systemctl start dunlin; its programs run on, or wait for it".to_owned(),
            _ => "is the daemon running? its log is beside its socket".to_owned(),
        };
        Failed::new(
            UNREACHABLE,
            format!("no daemon answers at {}: {e}\nhint: {hint}", socket.display()),
        )
    })
}
