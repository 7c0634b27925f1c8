//! Requests between the nodes of a move that are not part of the move protocol.

use dunlin_peers::{Request, request};
use dunlin_process::descriptors::opened::OpenedFile;
use dunlin_process::image::Plan;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::MoveId;
use serde::{Deserialize, Serialize};

/// Asks a possible destination what would prevent these processes from being restored there.
#[derive(Debug, Serialize, Deserialize)]
pub struct Examine {
    /// The plans of the processes, without pages.
    pub plans: Vec<Plan>,
}

request!(Examine, "examine", Vec<Obstacle>);

/// Tells the prepared destination of a move about descriptors that are newer than the plans.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddOpened(pub MoveId, pub Vec<OpenedFile>);

request!(AddOpened, "opened", ());

/// Asks a node for its CLOCK_MONOTONIC and CLOCK_BOOTTIME outside the nest, in nanoseconds.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetClocks;

impl Request for GetClocks {
    const NAME: &'static str = "clocks";
    type Reply = [i64; 2];
}
