//! `dunlin run` and `wait`. They connect a program to our standard streams and end as the program does.
//!
//! The streams belong to the connection to the daemon, so they work wherever the program moves.

mod copies;
mod environment;
mod health;
mod kept;
mod mounts;
mod options;
mod ports;
mod start;

pub use start::Start;

use crate::background;
use crate::connect::lost;
use crate::ended::{self, Named};
use crate::exit::{self, FAILED, Failed, NOT_THERE, OWN_FAILURE, Outcome, USAGE};
use crate::relay::{Input, Relay};
use crate::{Target, images, limits, output, terminal};
use clap::{Args, ValueEnum};
use dunlin_images::last_of_each_key;
use dunlin_lab::control::Connection;
use dunlin_proto::containers::{Container, ContainerId};
use dunlin_proto::control::{ExitStatus, Labels, Limits, Placement, Reply, Request, RunSpec};
use dunlin_proto::ids::Pid;
use dunlin_proto::register::Restart;
use options::OptionArgs;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// `dunlin run`.
#[derive(Debug, Default, Args)]
#[command(after_help = "\
Without -d, standard input, output and error, signals and the exit status pass through, wherever the program is by \
then. On a terminal the program gets a terminal of its own. Standard input is read ahead of the program, as ssh does: \
in a loop that reads a file, give `run` an input of its own (< /dev/null).

`run` ends when CMD ends. What CMD has left in the background runs on, and its output still comes to where `run` wrote: \
to the terminal, or into a pipe, which stays open as with any shell. When that terminal or `run` is gone, and with -d from \
the start, the output goes to the log (see `dunlin logs`). On a terminal, what runs in the foreground when CMD ends gets \
SIGHUP, as when a window is closed: start it by nohup or setsid, or use -d.

Exit code: the program's; 125 if dunlin failed, 126 if the program cannot be executed, 127 if there is none.")]
pub struct RunArgs {
    /// Print the PID and return; output goes to a log (see `dunlin logs`), input is /dev/null, or with -t comes from
    /// `dunlin attach`
    #[arg(short, long)]
    detach: bool,
    /// Pass standard input on, which is the default; with -t, it must be a terminal
    #[arg(short, long)]
    interactive: bool,
    /// Give the program a terminal of its own [default: if standard input and output are terminals]
    #[arg(short, long)]
    tty: bool,
    /// That of `dunlin exec`.
    #[arg(skip)]
    no_tty: bool,
    /// Start in this directory [default: the current one]
    #[arg(short = 'w', long, visible_alias = "workdir", value_name = "D")]
    cwd: Option<PathBuf>,
    /// Set an environment variable, in addition to those of the caller, of which --user keeps only PATH, TERM and the locale; K alone passes the caller's value on
    #[arg(short, long, value_name = "K=V")]
    env: Vec<OsString>,
    /// Set the variables of a file with lines of K=V; --env overrides them (repeatable)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Start it on this node, on the least loaded of several, or on the `best` of all [default: the node that is asked; with
    /// -d, `best` if the cluster balances itself]
    #[arg(long, value_name = "NODE,…", value_delimiter = ',')]
    on: Vec<String>,
    /// Give it the files of the node on which it starts [default: those of the node that is asked]
    #[arg(long)]
    leave_files: bool,
    /// Have this directory move with it, from disk to disk; it is made if it is missing. A container has it at PATH, and
    /// takes the name of a volume for DIR too. With :ro, it only reads a file or a directory, which stays where it is (repeatable)
    #[arg(short, long, value_name = "DIR[:PATH[:ro]]", value_parser = mounts::volume)]
    volume: Vec<mounts::Volume>,
    /// Run it in a container of this image: a registry's, oci:DIR:TAG, oci-archive:FILE or docker-archive:FILE. The image gives
    /// the command, the environment, the user and the directory
    #[arg(long, value_name = "REF", conflicts_with = "leave_files", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    image: Option<String>,
    /// Remove the container's files when it ends [default: at `dunlin images prune`]
    #[arg(long, requires = "image", conflicts_with = "detach")]
    rm: bool,
    /// The first process of the container for `dunlin exec`.
    #[arg(skip)]
    container_of: Option<Pid>,
    /// Give it a name, which commands take in place of its PID
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Limit the memory of its processes on each node, such as 512M or 1.5G; the kernel kills one if they need more
    #[arg(long, value_name = "SIZE", value_parser = limits::memory_bytes, allow_hyphen_values = true)]
    memory: Option<u64>,
    /// Let it use so much memory of other nodes, such as 4G, when its node or its --memory runs out
    #[arg(long, value_name = "SIZE", value_parser = limits::memory_bytes, allow_hyphen_values = true)]
    borrow: Option<u64>,
    /// Accept one holder for a lent page in place of two, as a cluster of two nodes must; the program ends if that node dies
    #[arg(long, requires = "borrow")]
    one_holder: bool,
    /// Limit the CPU time of its processes on each node to that of so many CPUs, such as 0.5 or 2
    #[arg(long, value_name = "N", value_parser = limits::cpu_percent, allow_negative_numbers = true)]
    cpus: Option<u32>,
    /// Move it only by command, also if its node is short of CPU or memory
    #[arg(long)]
    stay: bool,
    /// Never patch its stat(2) calls, for a program that checks its own code; a move then changes the device numbers of its files
    #[arg(long)]
    no_stat_shim: bool,
    /// Keep it apart from the other programs of this group: on another node, as long as there is one
    #[arg(long, value_name = "GROUP")]
    apart: Option<String>,
    /// Make it a service: start it again when it ends or its node dies, until `dunlin stop`
    #[arg(long, value_enum, value_name = "WHEN", requires = "detach")]
    restart: Option<When>,
    #[command(flatten)]
    options: OptionArgs,
    #[command(flatten)]
    health: health::HealthArgs,
    #[command(flatten)]
    kept: kept::KeptArgs,
    /// Give the container a read-only copy of a file or a directory of this machine, such as its configuration or a secret. The
    /// options are uid=, gid= and mode= (repeatable)
    #[arg(long, value_name = "SOURCE:PATH[:OPTIONS]", requires = "image", value_parser = copies::parse)]
    copy: Vec<dunlin_images::copied::FileCopy>,
    /// The program and its arguments
    #[arg(trailing_var_arg = true, required_unless_present = "image", value_name = "CMD")]
    command: Vec<OsString>,
}

/// `dunlin exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Pass standard input on, which is the default; with -t, it must be a terminal
    #[arg(short, long)]
    interactive: bool,
    /// Give the program a terminal of its own [default: if standard input and output are terminals]
    #[arg(short, long)]
    tty: bool,
    /// Give it no terminal
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Start in this directory [default: that of the container]
    #[arg(short = 'w', long, visible_alias = "workdir", value_name = "D")]
    cwd: Option<PathBuf>,
    /// Set an environment variable, in addition to those of the container; K alone passes the caller's value on
    #[arg(short, long, value_name = "K=V")]
    env: Vec<OsString>,
    /// Set the variables of a file with lines of K=V; --env overrides them (repeatable)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Run it as this user of the container, by name or number [default: that of its first process]
    #[arg(short, long, value_name = "USER[:GROUP]", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// The container
    #[arg(value_name = "PID|NAME", value_parser = crate::process)]
    process: String,
    /// The program and its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "CMD")]
    command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum When {
    /// Unless it has exited with 0
    OnFailure,
    /// Whenever it has ended
    Always,
}

#[cfg(test)]
impl RunArgs {
    /// The program and its arguments.
    pub fn words(&self) -> &[OsString] {
        &self.command
    }
}

/// Runs a program, and ends as it does unless it is detached.
pub fn run(args: RunArgs, target: &Target) -> Outcome {
    if args.detach && args.interactive && !args.tty {
        return Err(Failed::new(
            USAGE,
            "a detached program reads only from a terminal\nhint: add -t, or leave -i out",
        ));
    }
    // `session` has restored the terminal and the signals when it returns. Only then may we die of the program's
    // signal.
    match session(args, target).map_err(Failed::into_program_failure)? {
        Some(status) => exit_as(status),
        None => Ok(0),
    }
}

impl ExecArgs {
    /// The container, as the user has named it.
    pub fn container_mut(&mut self) -> &mut String {
        &mut self.process
    }
}

/// Runs a program in a container that runs already.
pub fn exec(
    ExecArgs {
        interactive,
        tty,
        no_tty,
        cwd,
        env,
        env_file,
        user,
        process,
        command,
    }: ExecArgs,
    target: &Target,
) -> Outcome {
    let container_of = Some(target.pid(&process).map_err(Failed::into_program_failure)?);
    run(
        RunArgs {
            interactive,
            tty,
            no_tty,
            cwd,
            env,
            env_file,
            options: OptionArgs::of_user(user),
            command,
            container_of,
            leave_files: true,
            ..RunArgs::default()
        },
        target,
    )
}

/// Runs the caller's shell.
pub fn shell(name: Option<String>, target: &Target) -> Outcome {
    let command = vec![
        std::env::var_os("SHELL")
            .filter(|it| !it.is_empty())
            .unwrap_or_else(|| "/bin/sh".into()),
    ];
    run(
        RunArgs {
            name,
            command,
            ..RunArgs::default()
        },
        target,
    )
}

/// Waits for a process and ends as it did.
pub fn wait(process: &str, target: &Target) -> Outcome {
    let status = || match ended::find(process, target)? {
        Named::Process(pid) => match target.ask(&Request::Wait { pid })? {
            Reply::Exited(status) => {
                ended::explain(pid, status, target);
                Ok(status)
            }
            other => Err(exit::unexpected(other)),
        },
        Named::Over(run, _) => run
            .end
            .as_ref()
            .inspect(|_| ended::explain_run(&run))
            .map(|end| end.status)
            .ok_or_else(|| {
                let message = format!("{process} was lost with its node\nhint: `dunlin events` tells more");
                Failed::new(FAILED, message)
            }),
    };
    exit_as(status().map_err(Failed::into_program_failure)?)
}

/// The PID under which the log of a program is kept.
pub fn logged(process: &str, target: &Target) -> Result<Pid, Failed> {
    match ended::find(process, target)? {
        Named::Process(pid) => Ok(pid),
        Named::Over(run, false) => Ok(run.pid),
        Named::Over(run, true) => {
            let message = format!(
                "the log of {process} is gone: a later program has got its PID {}\nhint: `dunlin ps -a` shows both",
                run.pid
            );
            Err(Failed::new(NOT_THERE, message))
        }
    }
}

/// The last `tail` lines of a log, and at most `most` bytes of them.
pub fn end_of_log(pid: Pid, tail: Option<u64>, most: usize, target: &Target) -> Result<String, Failed> {
    let (mut text, follow) = (Vec::new(), false);
    let last = target.follow(&Request::Logs { pid, follow, tail }, |reply| {
        if let Reply::Output { bytes, .. } = reply {
            text.extend(bytes);
            text.drain(..text.len().saturating_sub(most));
        }
        Ok(())
    })?;
    match last {
        Reply::Done => Ok(String::from_utf8_lossy(&text).into_owned()),
        other => Err(exit::about(pid, other)),
    }
}

fn session(args: RunArgs, target: &Target) -> Result<Option<ExitStatus>, Failed> {
    let removes = args.rm;
    let start = Start::of(args, target)?;
    let (detach, limits, has_terminal) = (start.spec.detach, start.spec.limits, start.spec.tty.is_some());
    let container = start.container().filter(|_| removes);
    let (connection, pid) = start.begin(target)?;
    if detach {
        exit::print(&format!("{pid}\n"))?;
        return Ok(None);
    }
    let status = converse(connection, pid, limits, has_terminal, target)?;
    if let Some(id) = container {
        images::remove_container(id, target);
    }
    Ok(Some(status))
}

fn converse(
    mut connection: Connection,
    pid: Pid,
    limits: Limits,
    has_terminal: bool,
    target: &Target,
) -> Result<ExitStatus, Failed> {
    // If the terminal is not ours, the program still gets one, but no input from us.
    let input = match (has_terminal, terminal::is_ours()) {
        (false, _) => Input::Stream,
        (true, true) => Input::Terminal,
        (true, false) => Input::None,
    };
    let (relay, mut is_reader_gone) = (Relay::start(&connection, input)?, false);
    loop {
        match connection.receive().map_err(|e| disconnected(&connection, pid, &e))? {
            Reply::Output { stream, bytes } => {
                if output::write(stream, &bytes)? == output::Reader::Closed {
                    // Let the program get SIGPIPE, as if it had written to a closed pipe itself.
                    relay.signal(rustix::process::Signal::PIPE.as_raw());
                    is_reader_gone = true;
                }
            }
            Reply::InputTaken { bytes } => relay.input_taken(bytes),
            Reply::Exited(status) => {
                // The first signal went only to the program. This one closes the output of what it has left behind.
                if is_reader_gone {
                    relay.signal(rustix::process::Signal::PIPE.as_raw());
                }
                drop(relay);
                if limits.memory_bytes.is_some() {
                    ended::explain(pid, status, target);
                }
                background::leave(connection);
                return Ok(status);
            }
            other => return Err(exit::unexpected(other)),
        }
    }
}

fn spec(args: RunArgs, has_daemon: bool) -> Result<RunSpec, Failed> {
    let tty = match args.tty {
        false if args.detach || args.no_tty => None,
        true if args.interactive && !args.detach && !terminal::is_ours() => {
            let message = "standard input is no terminal that -t could share\nhint: leave -t out, or -i";
            return Err(Failed::new(USAGE, message));
        }
        true => Some(terminal::size(std::io::stdin()).unwrap_or(terminal::DEFAULT_SIZE)),
        false => terminal::to_share(),
    };
    let given = environment::variables(&args.env_file, args.env)?;
    let names_user = args.options.names_user();
    let (mut options, of_user) = args
        .options
        .resolve(args.image.is_some() || args.container_of.is_some())?;
    options.health = args.health.resolve();
    options.kept = args.kept.resolve(&mut options)?;
    // A further program of a container asks for no new network.
    options.published.take_if(|_| args.container_of.is_some());
    mounts::check(&args.volume, &options.tmpfs, args.image.is_some()).map_err(|why| Failed::new(USAGE, why))?;
    let points = Vec::from_iter(args.volume.iter().filter_map(|volume| volume.point.clone()));
    let read_only = args.volume.iter().filter(|it| it.is_read_only);
    options.read_only = read_only.filter_map(|it| it.point.clone()).collect();
    let container = match args.image {
        Some(image) => Some(Container::New {
            id: ContainerId(dunlin_sys::random()),
            image,
            points,
        }),
        None => args.container_of.map(Container::Of),
    };
    let inherits = |key: &[u8]| match (&container, names_user) {
        (Some(_), _) => key == b"TERM" && tty.is_some(),
        (None, true) => environment::suits_any_user(key),
        (None, false) => true,
    };
    let own = std::env::vars_os()
        .filter(|(key, _)| inherits(key.as_encoded_bytes()))
        .map(|(key, value)| [key.into_vec(), b"=".to_vec(), value.into_vec()].concat());
    let switch = args
        .no_stat_shim
        .then(|| dunlin_sys::stat_shim::SWITCHED_OFF.as_bytes().to_vec());
    let environment = last_of_each_key(own.chain(of_user).chain(given).chain(switch).collect());
    let here = || std::env::current_dir().map_err(|e| Failed::new(FAILED, format!("the current directory: {e}")));
    let cwd = match args.cwd {
        Some(path) if path.is_absolute() => path,
        Some(_) if container.is_some() => return Err(Failed::new(USAGE, "--cwd of a container must begin with /")),
        None if container.is_some() => PathBuf::new(),
        Some(path) => here()?.join(path),
        None => here()?,
    };
    Ok(RunSpec {
        argv: args.command.into_iter().map(OsString::into_vec).collect(),
        env: environment,
        cwd: cwd.into_os_string().into_vec(),
        umask: umask(),
        detach: args.detach,
        tty,
        limits: Limits {
            cpu_percent: args.cpus,
            memory_bytes: args.memory,
            tasks: None,
            swap_bytes: None,
            borrow_bytes: args.borrow,
            needs_two_holders: args.borrow.is_some() && !args.one_holder,
        },
        placement: match &args.on[..] {
            [] if args.apart.is_some() => Placement::Best(vec![]),
            [] if args.detach && !has_daemon => Placement::Automatic,
            [] => Placement::Here,
            [best] if best == "best" => Placement::Best(vec![]),
            _ => Placement::Best(args.on),
        },
        takes_files: !args.leave_files,
        volumes: args.volume.into_iter().map(|it| it.path).collect(),
        container,
        options,
        restart: args.restart.map(|when| match when {
            When::OnFailure => Restart::OnFailure,
            When::Always => Restart::Always,
        }),
        labels: Labels {
            name: args.name,
            stays: args.stay,
            apart: args.apart,
            fingerprint: None,
            is_job: false,
        },
    })
}

/// The umask of this process. It can only be read by changing it, so this must happen before other threads exist.
fn umask() -> u32 {
    use rustix::fs::Mode;
    let umask = rustix::process::umask(Mode::from_raw_mode(0o077));
    rustix::process::umask(umask);
    umask.as_raw_mode()
}

fn disconnected(connection: &Connection, pid: Pid, error: &std::io::Error) -> Failed {
    let failed = lost(connection, error);
    let advice = format!("process {pid} runs on without us; `dunlin wait {pid}` waits for it");
    Failed::new(failed.code, format!("{}\n{advice}", failed.message))
}

/// Ends as the program did. If a signal killed it, we die of the same signal, because only then our parent learns which
/// one it was.
pub fn exit_as(status: ExitStatus) -> Outcome {
    match status {
        ExitStatus::Code(code) => Ok(code as u8),
        ExitStatus::Signal { signal, core: _ } => dunlin_sys::foreground::die_by(signal),
        ExitStatus::Unknown => Err(Failed::new(
            OWN_FAILURE,
            "it has ended, but this kernel tells only its parent how\nhint: Linux 6.15 and later tell everyone",
        )),
    }
}
