//! Reads, during the freeze, what can change without a visible change in a [`Glimpse`]: contents, queues, times, and
//! descriptions in flight.
//!
//! Nothing is removed from any queue.

use crate::capture::descriptors::Owner;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::descriptors::met::Met;
use dunlin_process::descriptors::nameless::NamelessFile;
use dunlin_process::descriptors::{Files, Look, Recapture};
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Whether the process has a description that can change without a visible change in its [`Glimpse`].
pub fn is_volatile(files: &Files) -> bool {
    files
        .descriptions
        .iter()
        .any(|description| description.kind.changes_unseen())
}

/// Reads the content of nameless files and of pipes (with the first reading end of each), the remaining time of timers,
/// and the state and the queues of unix sockets. Descriptions in flight in those queues (SCM_RIGHTS) may be in no
/// table. They are added to `files.descriptions`. `planned` has the nameless files of the plan, with their content.
pub fn refresh(
    owner: &Owner<'_>,
    glimpses: &[Glimpse],
    planned: &[NamelessFile],
    files: &mut Files,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<()> {
    // Descriptions in flight are found again below.
    let in_tables = files
        .table
        .iter()
        .map(|d| d.description as usize + 1)
        .max()
        .unwrap_or(0);
    files.descriptions.truncate(in_tables);
    let mut first = vec![None; in_tables];
    for descriptor in files.table.iter().rev() {
        first[descriptor.description as usize] = Some(descriptor.number);
    }
    let mut recapture = Recapture {
        pid: owner.pid,
        around: owner.around,
        met,
        pipes: BTreeSet::new(),
        counted_until_ns: 0,
        planned,
        nameless: Vec::new(),
        listed: files.descriptions.iter().map(|description| description.key).collect(),
        found: Vec::new(),
        unlent: Default::default(),
    };
    // The descriptions in flight by index, each with our own descriptor of it.
    let mut in_flight: BTreeMap<usize, Glimpse> = BTreeMap::new();
    let (dir, own) = (ProcDir::process(owner.host), std::process::id() as i32);
    let own_dir = ProcDir::own();
    let mut index = 0;
    // The list grows during the loop.
    while index < files.descriptions.len() {
        let number = first.get(index).copied().flatten();
        let at = number.and_then(|number| glimpses.binary_search_by_key(&number, |g| g.number).ok());
        let look = match (in_flight.get(&index), at) {
            (Some(glimpse), _) => Some(Look {
                host: own,
                ..owner.look(&own_dir, glimpse)
            }),
            (None, Some(at)) => Some(owner.look(&dir, &glimpses[at])),
            (None, None) => None,
        };
        let description = &mut files.descriptions[index];
        if let Some(look) = look.filter(|_| description.kind.changes_unseen()) {
            match recapture.read(description.key, &look, &description.kind)? {
                Ok(now) => description.kind = now,
                Err(obstacle) => obstacles.push(*obstacle),
            }
        }
        for (description, glimpse) in recapture.found.drain(..) {
            in_flight.insert(files.descriptions.len(), glimpse);
            files.descriptions.push(description);
        }
        index += 1;
    }
    recapture.add_openings(&mut files.descriptions)?;
    files.nameless = recapture.nameless;
    Ok(())
}
