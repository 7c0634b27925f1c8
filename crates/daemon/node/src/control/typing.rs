//! `dunlin attach`: brings keys to the terminal of a detached run, on whichever node its first process is.

use crate::node::Node;
use dunlin_peers::failure::{failure, invalid, nest_failure, no_process, unreachable};
use dunlin_peers::timers;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, Typing};
use dunlin_proto::peer::Caller;
use dunlin_runs::locator::Place;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The pauses while the program moves, or while its terminal is full.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// The reply is how many keys the terminal has taken. It is `None` if the process is moving, or is not on the called node.
#[derive(Debug, Serialize, Deserialize)]
struct TypeKeys {
    typing: Typing,
    by: Caller,
}

request!(TypeKeys, "type keys", Option<u32>);

pub(super) fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, asked: TypeKeys| here(node, &asked));
}

/// Returns when the terminal has all keys, or when the caller `is_gone`.
pub(super) fn anywhere(node: &Node, by: Caller, typing: Typing, is_gone: impl Fn() -> bool) -> Result<(), Failure> {
    if typing.keys.len() > Typing::MAX_KEYS {
        return invalid("too many keys come at once", "send them in several requests");
    }
    let (pid, mut asked) = (typing.pid, TypeKeys { typing, by });
    for pause in timers::backoff(PAUSES.0, PAUSES.1).take_while(|_| !is_gone()) {
        let taken = match node.runs.locator.locate_despite_home(pid)? {
            Place::Here(_) => here(node, &asked)?,
            Place::At(slot) => node
                .tasks
                .peers
                .ask(slot, &asked)
                .map_err(|error| unreachable(&error))?,
            Place::Ended { .. } | Place::Nowhere => return Err(no_process(pid)),
        };
        match taken.map(|count| count as usize) {
            Some(count) if count >= asked.typing.keys.len() => break,
            Some(count) => drop(asked.typing.keys.drain(..count)),
            None => {}
        }
        std::thread::sleep(pause);
    }
    Ok(())
}

fn here(node: &Node, TypeKeys { typing, by }: &TypeKeys) -> Result<Option<u32>, Failure> {
    let pid = typing.pid;
    let typed = match node.runs.catalog.bound(pid).filter(|row| row.is_detached) {
        Some(row) => {
            node.runs.locator.permit(*by, row.uid, pid)?;
            node.relays.terminals.type_in(row.run, typing)
        }
        None => Err(io::ErrorKind::NotFound.into()),
    };
    match typed {
        Ok(taken) => Ok(taken.map(|count| count as u32)),
        Err(_) if node.runs.locator.here(pid).map_err(nest_failure)?.is_none() => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(failure(
            FailureKind::Other,
            format!("process {pid} has no terminal to attach to"),
            Some("start it by `dunlin run -d -t`; `dunlin logs -f` shows the output of any detached program"),
        )),
        Err(error) => Err(nest_failure(error)),
    }
}
