//! The requests between the node of a caller and the node of an object. Each may be repeated.

use crate::peers::Request;
use dunlin_nest::proxy::messages::{CallProgress, RemoteCall, Ticket};
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};

/// Makes a call on an object of the called node, or asks how far it is.
#[derive(Debug, Serialize, Deserialize)]
pub struct MakeCall {
    pub call: RemoteCall,
}

impl Request for MakeCall {
    const NAME: &'static str = "ipc call";
    type Reply = CallProgress;
}

/// Waits a while for blocked calls of the calling node to return.
#[derive(Debug, Serialize, Deserialize)]
pub struct AwaitCalls;

impl Request for AwaitCalls {
    const NAME: &'static str = "ipc await";
    type Reply = Vec<Ticket>;
}

/// Asks a node what it knows of these calls and processes.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckClients {
    pub tickets: Vec<Ticket>,
    pub processes: Vec<Pid>,
}

impl Request for CheckClients {
    const NAME: &'static str = "ipc clients";
    type Reply = ClientStates;
}

/// Those of the calls and processes that are on a node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ClientStates {
    pub waiting: Vec<Ticket>,
    pub living: Vec<Pid>,
    pub zombies: Vec<Pid>,
}
