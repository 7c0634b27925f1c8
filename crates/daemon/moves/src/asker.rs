//! Who has asked for a move, and which processes it may therefore take along.

use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::Caller;
use dunlin_sys::procfs::ProcDir;

/// Who has asked for a move, or for its obstacles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asker {
    /// The caller of `dunlin move` or `dunlin can-move`.
    User {
        /// Who it is.
        caller: Caller,
        /// Whether the processes are to get the files of their destination.
        leaves_files: bool,
    },
    /// The balancer.
    Balancer,
    /// `dunlin drain`, or a shutdown.
    Drain {
        /// Whether the files that cannot follow a program stay behind, and are no obstacle.
        leaves_files: bool,
    },
    /// `dunlin hibernate`.
    Sleep {
        /// Whether other programs go along that may need this one, or that it may need.
        takes_partners: bool,
        /// Who has asked, if that is not root.
        user: Option<u32>,
    },
    /// A checkpoint after which the processes run on.
    Checkpoint,
}

impl Asker {
    /// Whether the processes may leave others that share their memory, pipes or sockets.
    pub(crate) fn may_split(self) -> bool {
        matches!(self, Asker::User { .. })
    }

    /// Whether the processes may leave their semaphore sets and message queues. A drain hands those over afterwards.
    pub(crate) fn may_leave_objects(self) -> bool {
        self != Asker::Balancer
    }

    /// Whether the files of a node follow the processes. `lasts` tells that this node lives, and is not the source.
    pub fn keeps_files(self, lasts: bool) -> bool {
        match self {
            Asker::User { leaves_files, .. } => !leaves_files,
            Asker::Balancer => true,
            // The numbers of a file root last for one boot.
            Asker::Sleep { .. } | Asker::Checkpoint => false,
            Asker::Drain { .. } => lasts,
        }
    }

    /// Fails unless the asker may move all these processes, which come with their PIDs on the machine.
    pub fn permit(self, members: &[(Pid, i32)]) -> Result<(), Vec<Obstacle>> {
        // A process without a status has ended.
        let uids = |(pid, host): &(Pid, i32)| Some((*pid, ProcDir::process(*host).status().ok()?.uids));
        self.permit_users(members.iter().filter_map(uids))
    }

    /// Like [`Asker::permit`], for known user IDs. The real and the saved one count, so a set-user-ID program is not
    /// the caller's.
    pub(crate) fn permit_users(self, users: impl Iterator<Item = (Pid, [u32; 4])>) -> Result<(), Vec<Obstacle>> {
        let uid = match self {
            Asker::User { caller, .. } if !caller.privileged => caller.uid,
            Asker::Sleep { user: Some(uid), .. } => uid,
            Asker::User { .. } | Asker::Balancer | Asker::Drain { .. } | Asker::Sleep { .. } | Asker::Checkpoint => {
                return Ok(());
            }
        };
        let others = users.filter(|(_, [real, _, saved, _])| *real != uid || *saved != uid);
        let obstacles: Vec<Obstacle> = others.map(|(pid, _)| of_another_user(pid)).collect();
        obstacles.is_empty().then_some(()).ok_or(obstacles)
    }
}

/// The obstacle that a process of a tree does not belong to the user who wants to move the tree.
pub fn of_another_user(pid: Pid) -> Obstacle {
    let (object, why) = (
        format!("process {pid} of another user"),
        "only that user and root may move it",
    );
    obstacle(pid, "permission", object, why, "ask root")
}
