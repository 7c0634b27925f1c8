//! `--memory`, `--borrow` and `--cpus`: their values, and how commands tell of them.

use crate::Target;
use crate::exit::{self, Failed, REFUSED};
use dunlin_peers::config::parse_size;
use dunlin_proto::control::{Limits, Reply, Request};
use serde::Serialize;

/// The limits of a run in JSON. Scripts rely on the names.
#[derive(Debug, Serialize)]
pub struct JsonLimits {
    cpus: Option<f64>,
    memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    borrow_bytes: Option<u64>,
}

impl From<Limits> for JsonLimits {
    fn from(limits: Limits) -> JsonLimits {
        JsonLimits {
            cpus: limits.cpu_percent.map(|percent| f64::from(percent) / 100.0),
            memory_bytes: limits.memory_bytes,
            borrow_bytes: limits.borrow_bytes,
        }
    }
}

/// Refuses a run whose lent pages could not have the two holders that it wants.
pub fn check_holders(limits: Limits, target: &Target) -> Result<(), Failed> {
    /// The program's own node, and both holders.
    const NEEDED: usize = 3;
    if !limits.needs_two_holders {
        return Ok(());
    }
    let open = match target.ask(&Request::Nodes)? {
        Reply::Nodes { rows, .. } => rows.iter().filter(|row| !row.is_drained).count(),
        other => return Err(exit::unexpected(other)),
    };
    if open >= NEEDED {
        return Ok(());
    }
    let message = format!(
        "--borrow keeps each lent page on two other nodes, but the cluster has {open} of the {NEEDED} open nodes that this needs\n\
         hint: add or open a node; or give --one-holder, and the program ends if its one lender dies"
    );
    Err(Failed::new(REFUSED, message))
}

/// Parses a number of CPUs. Returns percent of one CPU.
pub fn cpu_percent(text: &str) -> Result<u32, String> {
    match text.parse::<f64>() {
        Ok(cpus) if (0.01..=1024.0).contains(&cpus) => Ok((cpus * 100.0).round() as u32),
        _ => Err("a number of CPUs is between 0.01 and 1024".into()),
    }
}

/// Parses the memory limit of a run.
pub fn memory_bytes(text: &str) -> Result<u64, String> {
    let bytes = Some(parse_size(text)?).filter(|bytes| Limits::MEMORY_BYTES.contains(bytes));
    bytes.ok_or_else(|| "a memory limit is between 4M and 1024T; a number without a unit counts bytes".into())
}
