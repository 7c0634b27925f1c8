//! The messages between a daemon and the init of its nest, over `init.sock`, a packet socket.
//!
//! Each packet is one message, encoded by [`form`], and may carry descriptors. Requests are answered in order, with
//! events in between.
//!
//! The nest outlives the daemon. So after an upgrade, a daemon works with the init of the previous version. A nest that
//! is older still must end first.

pub mod record;

use dunlin_cluster::lease::{Plan, Silence};
pub use dunlin_proto::control::Limits;
use dunlin_proto::form;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Secret;
use dunlin_proto::tags::RunTag;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// The version of these messages. Raise it when one changes; `cli/tests/forms.rs` fails otherwise.
pub const VERSION: u32 = 11 + form::AHEAD;

/// The oldest version of init that this build works with. All later ones only add to it.
pub const OLDEST_VERSION: u32 = 11;

/// The number of a request that needs no answer.
pub const UNANSWERED: u64 = 0;

/// A page of the processes of some runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tagged {
    /// One for each tag of the request.
    pub states: Vec<TagState>,
    /// Each process, with the place of its tag in the request.
    pub processes: Vec<(Pid, u16)>,
    /// Where the next page begins.
    pub next: Option<Pid>,
}

/// What tells whether a list of a run's processes lacks any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagState {
    /// A number that changes with each fork and arrival in the run, from before the list was made.
    pub birth_before: u64,
    /// That number afterwards.
    pub birth_after: u64,
    /// Whether the run was started here, and cannot have a process elsewhere.
    pub is_local: bool,
}

/// How long an escort stays with its thread after [`Event::Exposed`].
pub const ESCORT_LASTS: Duration = Duration::from_secs(1);

/// The name of the socket in the node's state directory.
pub const SOCKET_NAME: &str = "init.sock";

/// What init needs to build a nest. It is the first message on init's standard input.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Blueprint {
    /// The sender's [`VERSION`].
    pub version: u32,
    /// The name of the cluster. It is also the nest's hostname and a part of the cgroup's path.
    pub cluster: String,
    /// The name of the node, which is a part of the cgroup's path.
    pub node: String,
    /// The node's slot, which decides the PIDs that it gives out.
    pub slot: u16,
    /// The cluster's modulus.
    pub modulus: u16,
    /// All PIDs given out are below this limit. `None` for the kernel's `pid_max`.
    pub pid_limit: Option<i32>,
    /// The difference between the nest's clocks and the machine's, for CLOCK_MONOTONIC and CLOCK_BOOTTIME. See
    /// time_namespaces(7).
    pub clock_offset_seconds: i64,
    /// Whether the ports of the nest belong to the cluster. If so, bind(2) and listen(2) are notified to the daemon.
    pub network: bool,
    /// The directories that the nest shares with the machine, if it has a root file system of its own. `None` if it
    /// sees the machine's files.
    pub own_files: Option<Vec<Vec<u8>>>,
    /// The absolute path of the node's state directory, where `init.sock` is created.
    pub state_dir: Vec<u8>,
    /// What the nest may use.
    #[serde(default)]
    pub limits: Limits,
    /// The file that says from which PID on the next nest of this node may go on. It must survive a reboot.
    #[serde(default)]
    pub pid_file: Option<Vec<u8>>,
    /// Whether the daemon mounts the shm service over /dev/shm.
    #[serde(default)]
    pub has_shm_service: bool,
}

/// The result of building a nest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Built {
    /// The nest is ready, and init listens on `init.sock`.
    Ready,
    /// A step failed.
    Failed {
        /// What was being done.
        step: String,
        /// The error as text.
        why: String,
    },
}

/// A request of the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// The first request. The answer is `Welcome`, with two descriptors: the seccomp listener and the surrogates'
    /// executable.
    Hello {
        /// The sender's [`VERSION`].
        version: u32,
    },
    /// Starts a program. The request carries its descriptors 0, 1 and 2. The answer is `Started`.
    Spawn(Spawn),
    /// Makes a surrogate as a child of init. The answer is `Done`.
    MakeSurrogate(MakeSurrogate),
    /// Accepts the reports of this process as a surrogate's. The answer is `Done`.
    RegisterSurrogate(Pid),
    /// Ignores further reports of this process. The answer is `Done`.
    UnregisterSurrogate(Pid),
    /// The same for many.
    UnregisterSurrogates(Vec<Pid>),
    /// Sends events for all reports that surrogates have sent so far and for the states of these surrogates, and then
    /// [`Event::Told`]. The answer is `Done`.
    Tell {
        /// The surrogates whose states are read.
        surrogates: Vec<Pid>,
        /// Repeated in [`Event::Told`].
        number: u64,
        /// Whether later events wait for the next `Tell`, or the next daemon.
        #[serde(default)]
        then_pauses: bool,
    },
    /// Opens a pidfd. The answer is `Done` with the descriptor, or `Absent`.
    Pidfd {
        /// The process or thread.
        pid: Pid,
        /// Whether `pid` may be a thread that leads no process.
        thread: bool,
    },
    /// Translates a PID of the nest into the daemon's namespace. The answer is `Done`, which carries the PID as the
    /// sender's credential, or `Absent`.
    HostPid(Pid),
    /// Sends a signal with this `siginfo_t`, which names the sender. The kernel would not let the daemon do this from
    /// outside the nest. The answer is `Done` or `Absent`.
    Signal {
        /// The process to signal.
        pid: Pid,
        /// The signal's number.
        signal: i32,
        /// The 128 bytes of the `siginfo_t`.
        info: Vec<u8>,
    },
    /// Asks which System V objects of the nest a process may use. The answer is `Uses` or `Absent`.
    SharedObjects(Pid),
    /// Reserves the next new task of the nest for the daemon, with this PID. A repeated request changes the PID. The
    /// answer is `Taken`, about the PID of the request before.
    SteerBegin(Pid),
    /// Lets everybody make tasks again. The answer is `Taken`.
    SteerEnd,
    /// Keeps these PIDs from being given out. The answer is `Done`.
    Reserve(Vec<Pid>),
    /// Allows these PIDs to be given out again. The answer is `Done`.
    Release(Vec<Pid>),
    /// Notes PIDs that are in use although this nest did not give them out. The answer is `Done`.
    Occupy(Vec<Pid>),
    /// Stores the descriptors that come with the request, and these bytes. They replace what the label had. The answer
    /// is `Done`.
    Store {
        /// The name for a later `Fetch`.
        label: String,
        /// For the next daemon, which interprets them.
        blob: Vec<u8>,
    },
    /// Returns copies of what a label has. The answer is `Kept` or `Absent`.
    Fetch {
        /// The name given in `Store`.
        label: String,
    },
    /// Removes a label. The answer is `Done` or `Absent`.
    Drop {
        /// The name given in `Store`.
        label: String,
    },
    /// Lists all labels. The answer is `Labels`.
    List,
    /// Accepts the connections that wait at a listening socket, which comes with the request, and stores them. So they
    /// are not lost if the daemon dies. The answer is `Kept`, or `Absent` if no connection waits.
    Accept {
        /// The name for a later `Fetch`.
        label: String,
        /// For the next daemon, which interprets them.
        blob: Vec<u8>,
    },
    /// Begins to send and answer beats (`dunlin_cluster::lease`). The request carries a UDP socket from outside the nest, and
    /// the file that closes the fence. The answer is `Done`.
    BeginBeats {
        /// This node.
        slot: Slot,
        /// What the members sign with.
        secret: Secret,
    },
    /// Takes the plan of a new view. The answer is `Done`.
    AdoptPlan(Plan),
    /// Notes that this node has accepted a view, and does not know whether it was decided. The answer is `Done`.
    AcceptedView,
    /// Refuses leases to nodes until the next view. The answer is `Refused`.
    Refuse {
        /// The present view.
        view: u64,
        /// The nodes.
        nodes: Vec<Slot>,
        /// Whether an earlier init has refused them already. Otherwise, nodes that were answered of late are left out.
        is_known: bool,
    },
    /// Asks for how long these nodes have not been answered. The answer is `Silences`.
    Silence(Vec<Slot>),
    /// Confirms the oldest [`Event::Reaped`] of this PID. Until then, each new daemon gets it again. The answer is `Done`.
    ConfirmEnd(Pid),
    /// Answers an [`Event::Exposed`]: the thread has its escort, or gets none. The answer is `Done`.
    Escorted(Pid),
    /// Asks from which run a session stems. The answer is `Founder`.
    Founder(Pid),
    /// Tells that for a session that arrives. The answer is `Done`.
    SetFounder {
        /// Its number.
        session: Pid,
        /// The first process of the run.
        founder: Pid,
    },
    /// Tells the tag of the run that has just been started with this process. The answer is `Done`.
    TagRun(Pid, RunTag),
    /// Asks for the tag of a session of which a process may move. The answer is `Tag`.
    ExportTag(Pid),
    /// Tells that for a session of which a process arrives. The answer is `Done`.
    ImportTag(Pid, RunTag),
    /// Lets the forks of these runs fail for a few seconds. The answer is `Done`.
    BarForks(Vec<RunTag>),
    /// Asks for the processes of these runs, from this PID on. The answer is `Tagged`.
    Tagged(Vec<RunTag>, Pid),
    /// Asks which tasks adopt orphans. The answer is `Reapers`.
    Reapers,
    /// Tells whether a task does, which the daemon has set. The answer is `Done`.
    SetReaper(Pid, bool),
    /// Tells that these processes are about to move. The answer is `Done`.
    Leaving(Vec<Pid>),
    /// Asks which processes Landlock may confine. The answer is `Confined`.
    Confined,
    /// Asks whether a thread of this process has called PR_SET_PDEATHSIG. The answer is `DeathSignal`.
    DeathSignal(Pid),
    /// Tells the death signals that a move has restored, by thread. The answer is `Done`.
    SetDeathSignals(Vec<(Pid, i32)>),
    /// Tells that the rules of Landlock which this thread is about to enforce leave signals alone. The answer is `Done`.
    ClearScope(Pid),
    /// Asks how long ago a program has last called MADV_GUARD_INSTALL. The answer is `GuardPages`.
    GuardPages,
    /// Is about the record of what runs write.
    Record(record::RecordRequest),
    /// Asks which tasks some threads have lately made, also through tasks that have ended. The answer is `Offspring`.
    Offspring {
        /// The threads of one process.
        makers: std::collections::BTreeSet<Pid>,
        /// These are left out, with all that they have made.
        known: std::collections::BTreeSet<Pid>,
    },
    /// Asks for one [`Event::Forked`]. The answer is `Done`.
    ReportFork,
}

/// A program to start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Spawn {
    /// The program's name and its arguments.
    pub argv: Vec<Vec<u8>>,
    /// The whole environment, as `KEY=VALUE`.
    pub env: Vec<Vec<u8>>,
    /// The path in the nest.
    pub cwd: Vec<u8>,
    /// The file mode creation mask, see umask(2).
    pub umask: u32,
    /// The user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
    /// The supplementary group ids.
    pub groups: Vec<u32>,
    /// Whether descriptor 0 is a terminal that becomes the program's controlling terminal.
    pub controlling_tty: bool,
    /// Resource limits and priorities. `None` gives the program init's original ones.
    pub bounds: Option<Bounds>,
    /// How many of the last descriptors are `cgroup.procs` of its control groups.
    #[serde(default)]
    pub control_groups: u8,
}

/// The resource limits and priorities of a process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    /// The soft and hard resource limits, in the order of their numbers. See getrlimit(2).
    pub limits: Vec<(u64, u64)>,
    /// The scheduling policy, flags, nice value and real-time priority. See sched_setattr(2).
    pub schedule: [i64; 4],
    /// The I/O priority, see ioprio_get(2).
    pub io_priority: i32,
    /// The CPUs on which it may run, as a bit mask. See sched_setaffinity(2).
    pub affinity: Vec<u8>,
    /// The value for `/proc/PID/oom_score_adj`.
    pub oom_score_adj: i32,
}

/// A surrogate to make, as a child of init.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MakeSurrogate {
    /// The PID, which must be free.
    pub pid: Pid,
    /// The command name, as ps shows it.
    pub comm: Vec<u8>,
    /// Whether it leads a session of its own.
    pub session: bool,
    /// The process group: its own PID, or a group in init's session. `None` for init's group.
    pub group: Option<Pid>,
    /// The user and group ids, which decide who may signal it. `None` for root.
    pub owner: Option<(u32, u32)>,
}

/// Init's answer to a request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// Answers `Hello`.
    Welcome {
        /// Init's [`VERSION`].
        version: u32,
        /// The modulus the nest was built with.
        modulus: u16,
        /// The slot the nest was built with.
        slot: u16,
    },
    /// The request was carried out.
    Done,
    /// The process or label does not exist, or nothing was found.
    Absent,
    /// The program runs, with this PID.
    Started(Pid),
    /// The objects that the process may use, in words.
    Uses(String),
    /// Whether a task took the last PID that was requested.
    Taken(bool),
    /// What the label has. The descriptors come with the message.
    Kept {
        /// As they were stored.
        bytes: Vec<u8>,
        /// The peer of each descriptor, if they are connections from `Accept`.
        callers: Vec<SocketAddr>,
    },
    /// All labels in ascending order.
    Labels(Vec<String>),
    /// The program could not be executed. The process that tried has ended.
    NotExecuted {
        /// The name that was looked up.
        program: String,
        /// The errno of execve(2).
        errno: i32,
    },
    /// These nodes get no leases until the next view.
    Refused(Vec<Slot>),
    /// What this node as a voter can say about others, in the order of the question.
    Silences(Vec<Silence>),
    /// The request failed.
    Failed {
        /// What was being done.
        what: String,
        /// The errno of the system call.
        errno: i32,
    },
    /// The first process of a run.
    Founder(Pid),
    /// The run of a session, if that is known.
    Tag(Option<RunTag>),
    /// Processes of runs.
    Tagged(Tagged),
    /// The tasks that adopt orphans.
    Reapers(Vec<Pid>),
    /// The processes that Landlock may confine.
    Confined(Vec<Pid>),
    /// A thread, and the signal that it has set.
    DeathSignal(Option<(Pid, i32)>),
    /// That time in milliseconds, if any has.
    GuardPages(Option<u64>),
    /// What `Record` has asked for.
    Record(record::RecordAnswer),
    /// Threads and processes, which may have ended.
    Offspring(Vec<Pid>),
}

/// An event in the nest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Event {
    /// A child of init has ended and was reaped.
    Reaped {
        /// The PID in the nest.
        pid: Pid,
        /// As wait(2) returns it.
        status: i32,
    },
    /// A program's system call waits for an answer through the seccomp listener. Calls that make a task are not
    /// reported.
    Notification {
        /// Identifies the call until it is answered.
        id: u64,
        /// The TID of the caller in the nest.
        tid: Pid,
        /// The number of the call, as x86-64 counts.
        nr: i64,
        /// The arguments, as the program passed them.
        args: [u64; 6],
    },
    /// A surrogate received a signal.
    SurrogateSignal {
        /// The surrogate's PID.
        pid: Pid,
        /// The 128 bytes of the `siginfo_t`.
        info: Vec<u8>,
    },
    /// A child of a surrogate has ended, was stopped or was continued.
    SurrogateChild {
        /// The surrogate's PID.
        parent: Pid,
        /// The 128 bytes of the `siginfo_t`.
        info: Vec<u8>,
    },
    /// SIGSTOP stopped this surrogate.
    SurrogateStopped(Pid),
    /// SIGCONT continued this surrogate.
    SurrogateContinued(Pid),
    /// This surrogate has ended, for instance by SIGKILL. It is no longer registered.
    SurrogateGone(Pid),
    /// Everything that [`Request::Tell`] asked for with this number has been reported.
    Told(u64),
    /// The node has lost its lease, or has it again.
    Lease {
        /// Whether it has it now.
        is_held: bool,
        /// The milliseconds since 1970.
        at_ms: u64,
    },
    /// This thread makes notified calls that a signal is likely to interrupt, so it needs an escort.
    Exposed(Pid),
    /// Init needs to attach to this thread, so its escort must end.
    GiveWay(Pid),
    /// A program has made a task since [`Request::ReportFork`].
    Forked,
}

/// A packet from init to the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromInit {
    /// The answer to the request with this number.
    Answer(u64, Answer),
    /// An event that the daemon did not ask for.
    Event(Event),
}

/// A packet to init: a request and its number. The answer has the same number.
pub type ToInit = (u64, Request);

/// Encodes a message as one packet.
pub fn encode<T: Serialize>(message: &T) -> io::Result<Vec<u8>> {
    form::encode(message)
}

/// Decodes a received packet.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    form::decode(bytes)
}
