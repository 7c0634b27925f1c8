//! The `dunlin` command. The same binary is the command line, the daemon (`dunlin node`) and PID 1 of a nest
//! (`dunlin init`).
//!
//! This crate parses the command line and asks a daemon over its control socket. Data goes to standard output, messages
//! to standard error. A reader that closes the pipe is no error.

mod attach;
mod background;
mod balance;
mod checkpoints;
mod cluster;
mod compose;
mod connect;
mod dependencies;
mod doctor;
mod drain;
mod ended;
mod events;
mod exit;
mod gateway;
mod help;
mod images;
mod kernel;
mod lab;
mod lent;
mod limits;
mod listing;
mod log;
mod logs;
mod manual;
mod membership;
mod mode;
mod moving;
mod nodes;
mod output;
mod processes;
mod programs;
mod progress;
mod reboot;
mod relay;
mod roles;
mod run;
mod segments;
mod service;
mod signals;
mod sleep;
mod status;
mod stop;
mod table;
mod terminal;
mod text;
mod top;
mod volumes;
mod web;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use dunlin_proto::control::WaitFor;
use dunlin_proto::ids::Pid;
use mode::Mode;
use std::path::PathBuf;
use std::process::ExitCode;

/// Move running, unmodified programs between Linux machines.
///
/// Every machine (a node) runs the same daemon. A program started by `dunlin run` can be moved to another node while
/// it runs; it keeps its PID, its parent and its work, and `dunlin ps` shows it from everywhere.
///
/// Try it on one machine: `dunlin lab up`, `dunlin --node n1 run -d -- sleep 100`, `dunlin move PID n2`, `dunlin ps`,
/// `dunlin lab down`.
#[derive(Debug, Parser)]
#[command(name = "dunlin", version, max_term_width = 100, after_help = "Try it: dunlin lab up", after_long_help = exit::HELP)]
struct Cli {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Option<Command>,
}

impl Cli {
    /// The description of the command line, with all of its help.
    fn described() -> clap::Command {
        help::complete(Cli::command())
    }
}

/// Which daemon a command talks to.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Talk to this lab [default: this machine's own daemon if it has one, else the lab named `lab`]
    #[arg(long, global = true, value_name = "NAME", env = "DUNLIN_LAB", hide_env = true)]
    #[arg(help_heading = help::GLOBAL_OPTIONS)]
    lab: Option<String>,
    /// Talk to the daemon of this node [default: any that answers]
    #[arg(long, global = true, value_name = "NODE", env = "DUNLIN_NODE", hide_env = true)]
    #[arg(help_heading = help::GLOBAL_OPTIONS)]
    node: Option<String>,
    /// Talk to the daemon that listens here
    #[arg(long, global = true, value_name = "PATH", env = "DUNLIN_SOCKET", hide_env = true)]
    #[arg(help_heading = help::GLOBAL_OPTIONS)]
    socket: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a program on a node
    Run(Box<run::RunArgs>),
    /// Start your shell ($SHELL), so that all its jobs can move
    Shell {
        /// Give it a name, which commands take in place of its PID
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// List the processes of the whole cluster
    ///
    /// Root sees all, and other users their own. The other nodes that a process depends on are named on standard error.
    Ps {
        /// As JSON: an array of {pid, ppid, home, node, state, threads, cpu {used, wanted, waiting}, rss_bytes,
        /// limits {cpus, memory_bytes, borrow_bytes}, pages_elsewhere {node: count}, lent {pages, holders, faults},
        /// lost_ports {port: node}, segments [{id, name, bytes, traffic}], depends_on {node: [what, ...]}, replaced_code, moves, user, name, command, exit}
        #[arg(long)]
        json: bool,
        /// Also list the programs of `dunlin run` that have ended; in JSON their state is X, and exit is {code, signal, at_ms,
        /// out_of_memory}
        #[arg(short, long)]
        all: bool,
        /// One row for each run and each waiting service, in place of one for each process; as JSON: {pid, name, state, nodes,
        /// processes [pid, ...], cpu, rss_bytes, user, command, image, ports, volumes, health, restarts, replaced_code, waits {why, hint}}
        #[arg(short, long, conflicts_with = "all")]
        programs: bool,
    },
    /// Tell whether all is well: members, gateway, services, settings
    ///
    /// The exit code is 1 if something needs attention.
    Status {
        /// As JSON: {ok, checks [{topic, ok, text, hint}]}
        #[arg(long)]
        json: bool,
    },
    /// List the members of the cluster and how busy they are
    ///
    /// CPU and WANTS are numbers of CPUs: what programs used in the last second, and what they would have used if they had
    /// not waited for each other.
    Nodes {
        /// As JSON: an array of {name, cpus, cpu {used, wanted, waiting}, memory_bytes, available_bytes, processes,
        /// drained, drain {state, remaining, obstacles}, state}; state is up, or silent, dead, off or witness with all figures 0;
        /// that of a drain is draining, refused or safe
        #[arg(long)]
        json: bool,
    },
    /// Watch the cluster live, and move programs by a key or the mouse
    Top,
    /// Watch the cluster live in a browser, and move programs there
    ///
    /// Prints the address of the page and serves it until it is interrupted. From another machine, open it through
    /// `ssh -L PORT:127.0.0.1:PORT`. The address has /metrics for Prometheus, with the token as bearer.
    Web(web::WebArgs),
    /// Move a running process to another node
    Move(MoveArgs),
    /// Check whether a process can move, and list the obstacles
    CanMove(CanMoveArgs),
    /// Send a signal to processes, wherever they are
    #[command(override_usage = "dunlin kill [-SIGNAL] PID...")]
    Kill {
        /// The signal: KILL, SIGKILL or 9 [default: TERM]; 0 only asks whether the process is there
        #[arg(short, long, value_name = "SIGNAL", value_parser = signals::parse)]
        signal: Option<i32>,
        /// The processes; -9 or -KILL before them is a signal
        #[arg(required = true, value_name = "PID|NAME", value_parser = process)]
        processes: Vec<String>,
    },
    /// End a program by SIGTERM or its own stop signal, and a service for good
    ///
    /// It ends all processes of the program on all nodes, and returns when they are gone. The PID of a process that `dunlin run`
    /// has not started itself means only that process.
    Stop {
        /// The process or service
        #[arg(value_name = "PID|NAME", value_parser = process)]
        process: String,
        /// Send SIGKILL if it has not ended after so many seconds [default: its --stop-timeout]
        #[arg(short, long, value_name = "SECONDS")]
        timeout: Option<u32>,
    },
    /// Save programs on the disk of their node, and free their memory
    ///
    /// They keep their names, PIDs, ports and connections, also through a reboot of the machine.
    Hibernate(sleep::SleepArgs),
    /// Continue programs that `dunlin hibernate` has saved
    Wake(sleep::WakeArgs),
    /// Save a program with its volumes on two nodes, while it runs on
    ///
    /// Only what has changed since its last checkpoint is written, and the newest two stay. Only root may do this.
    Checkpoint(checkpoints::CheckpointArgs),
    /// Bring back a program that has ended, from its checkpoint
    ///
    /// Its volumes are rolled back, so they lose all that was written since. It has its old PID and name, and a new log.
    Restore(checkpoints::RestoreArgs),
    /// List checkpoints, or verify, delete, export or import them
    Checkpoints(checkpoints::CheckpointsArgs),
    /// End a service or a container, and start it again
    ///
    /// It keeps its options and its files. A container that has ended starts again too.
    Restart(programs::RestartArgs),
    /// Remove the log and the container of a program that has ended
    Rm(programs::RmArgs),
    /// Show the state, options, volumes and health of a program, as JSON
    ///
    /// The object has {name, state, pid, node, user, command, started_ms, exit, restart, restarts, stop_signal, stop_timeout,
    /// limits, argv, env, cwd, volumes [{path, at, read_only}], container {directory, image, image_names, uid, gid, tmpfs, own_volumes, ports,
    /// health {state, failures, fault}}}.
    Inspect(programs::InspectArgs),
    /// Wait for a process to end, and exit with its status
    Wait {
        /// The process
        #[arg(value_name = "PID|NAME")]
        process: String,
    },
    /// Use the terminal of a program that was run with -d -t; Ctrl-\ detaches again
    Attach {
        /// The process
        #[arg(value_name = "PID|NAME")]
        process: String,
    },
    /// Show the output of a program that was run with -d
    Logs(logs::LogsArgs),
    /// Run a stack of containers from its compose file
    Compose(compose::ComposeArgs),
    /// List the directories that move with their programs, or change them
    Volumes(volumes::VolumesArgs),
    /// List the images of this node, fetch or remove one, or remove ended containers
    Images(images::ImagesArgs),
    /// Run a program in a container, wherever that is
    ///
    /// The container does not move until the program has ended. The streams and the exit code are as with `dunlin run`.
    Exec(run::ExecArgs),
    /// Send the programs of a node to the others, so that it can be stopped or repaired
    ///
    /// Ends with 0 only when nothing depends on the node any more: its memory, names, logs and the gateway have left too. What
    /// cannot go is named, and the exit code is 4. The node takes no programs in until --undo, even after a reboot.
    Drain(drain::DrainArgs),
    /// Update and reboot machines one after the other, while their programs run on
    ///
    /// Each node in turn checks the cluster, is drained, runs the command of --before, reboots, and takes its programs back. The
    /// daemons do that, so it goes on if this command ends or its machine reboots. It stops at the first trouble.
    Reboot(reboot::RebootArgs),
    /// Show or set whether nodes send programs away by themselves
    Balance {
        /// The new setting, for the whole cluster
        #[arg(value_enum)]
        mode: Option<balance::Mode>,
    },
    /// Tell why a program was moved or was not, or what a node has decided
    Why {
        /// A process or a node; node/NAME is always a node
        #[arg(value_name = "PID|NAME|NODE")]
        about: String,
        /// As JSON: an array of {at_ms, times, node, pid, verdict}, oldest first
        #[arg(long)]
        json: bool,
    },
    /// Tell what has happened in the cluster: moves, exits, drains, deaths and losses
    ///
    /// Each line has the time by the clock of the node that saw it, and that node. Clocks differ, so events are ordered by the
    /// votes on the members first, and by time between two votes. Only root and its user are told of a process.
    Events {
        /// Go on with new events until interrupted
        #[arg(short, long)]
        follow: bool,
        /// As JSON, a line each: {at_ms, view, node, event, about, pid, text}
        #[arg(long)]
        json: bool,
    },
    /// Show which node has which socket, or set the cluster's outside address
    ///
    /// This is the table by which the gateway steers packets from outside.
    #[command(args_conflicts_with_subcommands = true)]
    Gateway {
        #[command(subcommand)]
        change: Option<gateway::GatewayCommand>,
        /// As JSON: {gateway, outside: addresses, entries [{proto, ip, port, peer, node, action, learned, epoch,
        /// packets, bytes, idle_ms}]}; with --watch a line {change, entry} each
        #[arg(long)]
        json: bool,
        /// Keep running and show each change: + added, ~ changed, - removed
        #[arg(long)]
        watch: bool,
    },
    /// Found a cluster, or let machines join it
    #[command(subcommand)]
    Cluster(membership::ClusterCommand),
    /// Join a cluster with this machine
    ///
    /// `dunlin cluster token` on a member prints the whole command.
    Join(membership::JoinArgs),
    /// Join a cluster with a machine that runs no programs, and only votes
    ///
    /// Two nodes and a witness go on when one of them dies; two nodes alone cannot tell a death from a cut. The machine may be
    /// small. `dunlin cluster token` on a member prints its address and the token.
    Witness(membership::WitnessArgs),
    /// Leave the cluster, and remove the node from this machine
    ///
    /// Refuses if programs would end with it.
    Leave(membership::LeaveArgs),
    /// Check whether this machine can be a node
    ///
    /// Tries every kernel interface that dunlin needs, and names the settings that are wrong or not in effect yet.
    Doctor(doctor::DoctorArgs),
    /// Run the daemon of a node
    ///
    /// It runs until SIGTERM. Programs keep running without it, and the next daemon takes them over.
    Node(roles::NodeArgs),
    /// Create or remove a whole cluster on this machine
    Lab(lab::LabArgs),
    /// Print the completions for a shell
    ///
    /// The package installs them. Otherwise: `dunlin completions bash >/etc/bash_completion.d/dunlin`.
    Completions {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the manual pages to a directory.
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// Print the version
    Version,
}

/// `dunlin can-move`.
#[derive(Debug, Args)]
pub struct CanMoveArgs {
    /// The process
    #[arg(value_name = "PID|NAME")]
    process: String,
    /// The node that it would move to [default: check only what its own node knows]
    // It cannot be called `node`, because that is the global option `--node`.
    #[arg(value_name = "NODE")]
    destination: Option<String>,
    /// Check all that `move --tree` takes along
    #[arg(long)]
    tree: bool,
    /// Check a move with --leave-files
    #[arg(long)]
    leave_files: bool,
    /// Also make the move and abort it at its last step, to find what only the freeze shows. The program pauses as in a move
    #[arg(long, requires = "destination")]
    trial: bool,
    /// As JSON: {pid, to, movable, obstacles [{pid, kind, object, why, hint}], notes, depends_on {node: [what, ...]},
    /// forecast {pause_ms, parts [{what, ms}], earlier_moves}}
    #[arg(long)]
    json: bool,
}

/// `dunlin move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The process
    #[arg(value_name = "PID|NAME")]
    process: String,
    /// The node that it moves to
    #[arg(value_name = "NODE")]
    to: String,
    /// Move all its descendants too, the orphans of their sessions, and the daemons that are tied to them
    #[arg(long)]
    tree: bool,
    /// Give it the files of the new node, so that it does not depend on the node that has its files now
    #[arg(long)]
    leave_files: bool,
    /// When its memory is sent; that of a tree that forks all the time is always sent on demand
    #[arg(long, value_enum, default_value_t = Mode::Auto)]
    mode: Mode,
    /// Leave it where it is if its pause is forecast to be longer than so many milliseconds
    #[arg(long, value_name = "MS", conflicts_with = "verify")]
    max_pause: Option<u32>,
    /// Return when this is reached
    #[arg(long, value_enum, default_value_t = Until::Drained)]
    wait: Until,
    /// As JSON: {pid, from, to, mode, mode_reason, freeze_ms, pause_ms, stopped_ms, page_wait_ms, file_wait_ms,
    /// essence_bytes, attempts, prepare_ms, resumed_ms, drained_ms, pages_faulted, pages_pushed, faults_avoided_ratio,
    /// fault_us {p50, p99}}, with --tree an array of them; if refused, as of can-move
    #[arg(long)]
    json: bool,
    /// Hold both copies and compare them in full, with their volumes (for tests: stops the program for as long as that takes).
    #[arg(long, hide = true)]
    verify: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Until {
    /// The program runs on the new node
    Resumed,
    /// All its memory has arrived, too
    Drained,
}

impl From<Until> for WaitFor {
    fn from(until: Until) -> WaitFor {
        match until {
            Until::Resumed => WaitFor::Resumed,
            Until::Drained => WaitFor::Drained,
        }
    }
}

fn pid(text: &str) -> Result<Pid, String> {
    match text.parse() {
        Ok(number) if number > 0 => Ok(Pid(number)),
        _ => Err("a PID is a positive number".into()),
    }
}

/// Checks a PID or a name, so that a line with a bad one has no effect at all.
fn process(text: &str) -> Result<String, String> {
    match text.starts_with(char::is_alphabetic) {
        true => Ok(text.into()),
        false => pid(text).map(|_| text.into()),
    }
}

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    // A daemon starts PID 1 of its nest, not a user, so the parser does not know its arguments.
    let role = words.nth(1);
    if role.as_ref().is_some_and(|role| role == "init") {
        let words: Vec<_> = words.collect();
        // The daemon passes a socket as standard input. Without one, a user has typed this.
        if words.is_empty() && rustix::net::sockopt::socket_type(std::io::stdin()).is_err() {
            let message = "there is no command `init`\nhint: `dunlin cluster init` founds a cluster";
            return exit::finish(Err(exit::Failed::new(exit::USAGE, message)));
        }
        return dunlin_nest::init::main(words);
    }
    if let Some((_, run)) = roles::SERVICES
        .iter()
        .find(|(name, _)| role.as_ref().is_some_and(|role| role == name))
        && rustix::net::sockopt::socket_type(std::io::stdin()).is_ok()
    {
        return exit::finish(roles::service(*run, words.next()));
    }
    if role.is_some_and(|role| role == background::ROLE) {
        return background::main();
    }
    let matches = Cli::described().get_matches_from(signals::spell_out(std::env::args_os().collect()));
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    exit::finish(dispatch(cli))
}

fn dispatch(cli: Cli) -> exit::Outcome {
    let target = &cli.target;
    let Some(command) = cli.command else {
        return exit::print(&Cli::described().render_help().to_string());
    };
    match command {
        Command::Run(args) => run::run(*args, target),
        Command::Ps {
            json, programs: true, ..
        } => listing::ps(json, target),
        Command::Ps { json, all, .. } => processes::ps(json, all, target),
        Command::Status { json } => status::status(json, target),
        Command::Nodes { json } => nodes::nodes(json, target),
        Command::Gateway { change, json, watch } => match change {
            Some(change) => gateway::change(change, target),
            None => gateway::gateway(json, watch, target),
        },
        Command::Events { follow, json } => events::events(follow, json, target),
        Command::Top => top::top(target),
        Command::Web(args) => web::web(args, target),
        Command::Move(args) => moving::main(args, target),
        Command::CanMove(args) => moving::can_move(args, target),
        Command::Kill { signal, processes } => processes::kill(&processes, signal.unwrap_or(signals::TERM), target),
        Command::Images(args) => images::images(args, target),
        Command::Exec(args) => run::exec(args, target),
        Command::Volumes(args) => volumes::volumes(args, target),
        Command::Stop { process, timeout } => stop::stop(&process, timeout, target),
        Command::Hibernate(args) => sleep::change(sleep::Change::Hibernate, args, target),
        Command::Checkpoint(args) => checkpoints::checkpoint(args, target),
        Command::Restore(args) => checkpoints::restore(args, target),
        Command::Checkpoints(args) => checkpoints::checkpoints(args, target),
        Command::Wake(args) => sleep::wake(args, target),
        Command::Restart(args) => programs::restart(args, target),
        Command::Rm(args) => programs::rm(args, target),
        Command::Inspect(args) => programs::inspect(args, target),
        Command::Wait { process } => run::wait(&process, target),
        Command::Shell { name } => run::shell(name, target),
        Command::Attach { process } => attach::attach(&process, target),
        Command::Logs(args) => logs::logs(args, target),
        Command::Compose(args) => compose::compose(args, target),
        Command::Reboot(args) => reboot::main(args, target),
        Command::Drain(args) => drain::main(args, target),
        Command::Balance { mode } => balance::balance(mode, target),
        Command::Why { about, json } => balance::why(&about, json, target),
        Command::Cluster(command) => membership::cluster(command, target),
        Command::Join(args) => membership::join(args),
        Command::Witness(args) => membership::witness(args),
        Command::Leave(args) => membership::leave(&args),
        Command::Doctor(args) => doctor::main(args),
        Command::Node(args) => roles::node(args),
        Command::Lab(args) => lab::main(args, target),
        Command::Completions { shell } => manual::completions(shell),
        Command::Manual(args) => manual::manual(&args),
        Command::Version => exit::print(&format!("dunlin {}\n", env!("CARGO_PKG_VERSION"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::described().debug_assert();
    }

    #[test]
    fn the_node_that_is_asked_is_not_where_the_process_would_go() {
        let line = ["dunlin", "--node", "n1", "can-move", "129"];
        let Some(Command::CanMove(args)) = Cli::try_parse_from(line).unwrap().command else {
            panic!("{line:?} is another command");
        };
        assert_eq!(args.destination, None);
    }

    #[test]
    fn the_exact_forms_are_understood() {
        for line in [
            "dunlin --lab x --node n1 run -d --cwd /tmp --env A=1 --env B=2 -- sh -c true",
            "dunlin --node n1 run -- sleep 1",
            "dunlin run sleep -1",
            "dunlin ps --json",
            "dunlin move 129 n2 --tree --mode hybrid --wait resumed --json",
            "dunlin move 129 n2 --verify",
            "dunlin can-move 129 n2 --json",
            "dunlin can-move 129 n2 --tree",
            "dunlin",
            "dunlin wait 129",
            "dunlin logs 129 -f",
            "dunlin logs web --tail 5",
            "dunlin run -d --restart on-failure -- true",
            "dunlin stop web --timeout 0",
            "dunlin doctor --json",
            "dunlin run -d --on n1,n2 --name web --stay --apart web -- sleep 1",
            "dunlin move web n2",
            "dunlin top",
            "dunlin web --port 8080 --token-file token",
            "dunlin drain n2 --undo",
            "dunlin drain n2 --mode demand",
            "dunlin balance advise",
            "dunlin balance",
            "dunlin why 129 --json",
            "dunlin events -f --json",
            "dunlin lab up --cpus 0.1 --memory 256M",
            "dunlin version",
            "dunlin lab up --nodes 3 --name x --modulus 8 --pid-limit 400",
            "dunlin lab down --name x",
            "dunlin lab status --json",
            "dunlin lab off n2",
            "dunlin lab join n2 --name x",
            "dunlin lab exec n2 --name x -- ip addr show -4",
            "dunlin --lab x lab exec n2 -- true --name",
        ] {
            Cli::try_parse_from(line.split(' ')).unwrap_or_else(|e| panic!("{line}: {e}"));
        }
        for line in ["dunlin run", "dunlin move 7", "dunlin run --restart always true"] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn the_programs_words_are_left_alone() {
        let cli = Cli::try_parse_from("dunlin run -- sh -c x -- -d --json".split(' ')).unwrap();
        let Some(Command::Run(args)) = cli.command else {
            panic!()
        };
        assert_eq!(args.words(), ["sh", "-c", "x", "--", "-d", "--json"]);
    }
}
