//! Names what would be lost with this node, after its programs and objects have left.

use super::Drain;
use super::dependencies::{RemoteUser, SEARCH_WITHIN};
use dunlin_cluster::views::voters;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_proto::problem::Problem;
use dunlin_tasks::lifecycle::{Dependency, RemainingObject};
use std::io;
use std::time::{Duration, Instant};

/// How long what has just left may still show as a dependency.
const LINGERS: Duration = Duration::from_secs(2);
/// The same for shared memory that this node manages. A move keeps that a segment for up to 10 s.
pub(super) const SEGMENT_LINGERS: Duration = Duration::from_secs(15);
/// How many objects are named. The others are counted.
const MOST_NAMED: usize = 100;

impl Drain {
    /// What still needs this node, after a wait for what is about to leave. This polls, because no kernel announces that
    /// a process has closed a descriptor or unmapped memory.
    pub(super) fn settled_needs(&self) -> Result<Vec<Obstacle>, Failure> {
        let (began, mut pauses) = (Instant::now(), timers::backoff(LINGERS / 100, LINGERS / 4));
        let mut changing_at = began;
        loop {
            let found = self.needs(SEARCH_WITHIN);
            if found.as_ref().is_ok_and(|all| all.iter().all(|it| it.is_passing)) {
                changing_at = Instant::now();
            }
            if found.as_ref().is_ok_and(Vec::is_empty)
                || changing_at.elapsed() >= LINGERS
                || began.elapsed() >= SEGMENT_LINGERS
            {
                return found;
            }
            std::thread::sleep(pauses.next().unwrap_or_default());
        }
    }

    /// What the cluster loses while this node is off, although no program depends on it now.
    pub(super) fn warnings(&self) -> Vec<Problem> {
        let (table, own, name) = (
            self.tasks.peers.members.table(),
            self.tasks.peers.own(),
            &self.tasks.config.name,
        );
        let mut all = Vec::new();
        let (voters, answering) = (voters(&table), self.tasks.consensus.answering());
        let others = voters
            .iter()
            .filter(|voter| **voter != own && answering.contains(voter));
        if others.count() * 2 <= voters.len() && table.all().any(|it| it.slot != own && !it.is_away) {
            let (harm, hint) = match voters.len() {
                1 => (
                    "no node can join and no service starts again",
                    "a third node or a witness",
                ),
                _ => ("moved programs stop", "the nodes that do not answer"),
            };
            all.push(Problem::new(
                format!("the others have no majority while {name} is off, so {harm}"),
                format!("first start {hint}"),
            ));
        }
        all.extend(self.subsystems.iter().filter_map(|it| it.warning()));
        all
    }

    /// Each other node has so long for its answer.
    pub(super) fn needs(&self, within: Duration) -> Result<Vec<Obstacle>, Failure> {
        let mut users = self.remote_users(within)?;
        // A node remembers a call for a minute, also if its object has been removed or handed over.
        if self
            .rules_out(Dependency::SystemV, Duration::ZERO)
            .map_err(nest_failure)?
        {
            users.retain(|it| it.what != Some(Dependency::SystemV));
        }
        let of_users = users.into_iter().map(|user| self.obstacle_of(user));
        Ok(of_users.chain(self.objects().map_err(nest_failure)?).collect())
    }

    fn objects(&self) -> io::Result<Vec<Obstacle>> {
        let (here, mut objects, mut all) = (&self.tasks.config.name, Vec::new(), Vec::new());
        // Backwards, so that thousands of files in /dev/shm do not hide a semaphore set.
        for subsystem in self.subsystems.iter().rev() {
            objects.extend(subsystem.remaining()?);
        }
        let others = objects.len().saturating_sub(MOST_NAMED);
        for RemainingObject {
            name,
            removal,
            is_passing,
        } in objects.into_iter().take(MOST_NAMED)
        {
            let why = format!("{here} has it, and may lose it when it is switched off");
            let hint = format!(
                "if no program needs it, switch {here} off; or undo the drain, and `dunlin run --on {here} {removal}`"
            );
            all.push(Obstacle {
                is_passing,
                ..obstacle(Pid(0), "ipc", name, why, hint)
            });
        }
        if others > 0 {
            let why = format!("{here} has them, too");
            let hint = "`dunlin run ipcs` and `dunlin run ls /dev/shm /dev/mqueue` list them";
            all.push(obstacle(Pid(0), "ipc", format!("{others} more objects"), why, hint));
        }
        Ok(all)
    }

    pub(super) fn obstacle_of(&self, RemoteUser { pid, node, what, .. }: RemoteUser) -> Obstacle {
        let (here, there) = (&self.tasks.config.name, self.tasks.peers.name(node));
        let return_it =
            format!("let it end; or `dunlin drain {here} --undo`, `dunlin move {pid} {here} --tree`, and drain again");
        let (kind, object, hint) = match what {
            Some(Dependency::Files) => ("file", "root", return_it),
            Some(Dependency::Volumes) => ("volume", "on the disk", "drain it again".into()),
            Some(Dependency::Pipes) => ("descriptor", "for the pipes", return_it),
            Some(Dependency::Sockets) => ("descriptor", "for the unix sockets", return_it),
            Some(Dependency::Streams) => (
                "descriptor",
                "for the caller or terminal",
                "let it end; `dunlin run -d` needs no caller".into(),
            ),
            Some(Dependency::Connections) => (
                "connection",
                "at the address",
                "let its clients connect to the outside address".into(),
            ),
            Some(Dependency::Segments) => (
                "memory",
                "in the shared memory",
                "move all processes that share it to one node, and drain again".into(),
            ),
            Some(Dependency::Gateway) => (
                "connection",
                "through the gateway",
                "`dunlin gateway set ADDRESS` lets any node take the outside address".into(),
            ),
            None => ("node", "object", "let it end".into()),
            Some(Dependency::Queues | Dependency::SystemV) => {
                ("ipc", "by the System V objects or message queues", "let it end".into())
            }
        };
        let why = format!("it runs on {there}, and would lose that if {here} were switched off");
        Obstacle {
            is_passing: what == Some(Dependency::Segments),
            ..obstacle(pid, kind, format_args!("{object} of {here}"), why, hint)
        }
    }
}
