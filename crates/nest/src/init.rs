//! `dunlin init`: builds the nest and is its PID 1.
//!
//! The kernel kills every process of a PID namespace when its PID 1 ends (pid_namespaces(7)). So init does little, and
//! it outlives the daemon.
//!
//! Init has these threads. All of them have TIDs up to 100:
//! - The main thread answers the daemon and reaps children ([`serve`]).
//! - `dunlin-steer` receives the system calls that the filter notifies, and chooses the PID for each new task
//!   ([`notify`], [`steer`]).
//! - `dunlin-beat` holds leases, without which the node's moved programs stop ([`beats`]).
//! - `dunlin-nudge` interrupts threads that block in a clone for too long ([`nudger`]).
//! - `dunlin-written` records which files each run writes ([`written`]).
//!
//! The seccomp filter is installed on the main thread only, before it makes any child. The children inherit it. The
//! other threads have no filter, so init never waits for its own answer.

pub mod beats;
mod build;
mod death_signals;
mod exposure;
mod first_forks;
mod forks;
mod gate;
mod groups;
mod lasting;
mod launch;
mod movers;
mod notify;
mod nudger;
mod outbox;
mod reapers;
mod scan;
mod serve;
mod sessions;
mod steer;
mod store;
mod surrogates;
mod tags;
mod users;
mod written;

use crate::deputy;
use crate::wire::{self, Blueprint, Built};
use build::{StepError, step};
use dunlin_cluster::allotment::Allotment;
use dunlin_proto::ids::{LAST_OWN_PID, Modulus, Slot};
use dunlin_sys::namespace::{self, Fork};
use dunlin_sys::seccomp::{Filter, Listener};
use dunlin_sys::sigwait::SignalFd;
use dunlin_sys::{fdpass, surrogate};
use rustix::process::PidfdFlags;
use rustix::rand::GetRandomFlags;
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use std::sync::Arc;

/// Runs `dunlin init`. The daemon starts it without arguments, with a packet socket as standard input. On this socket
/// the blueprint arrives, and the result goes back, once.
pub fn main(args: Vec<OsString>) -> ExitCode {
    // If one thread panicked alone, programs would wait for it for ever. So a panic ends init, and the nest with it.
    std::panic::set_hook(Box::new(|info| {
        complain(format_args!("{info}"));
        std::process::exit(70);
    }));
    if args.first().is_some_and(|role| role == deputy::ROLE) {
        build::privileges();
        let served = deputy::run(args.get(1).map(std::path::Path::new));
        let served = served.inspect_err(|e| complain(format_args!("the deputy: {e}")));
        return served.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if !args.is_empty() {
        complain(format_args!("takes no arguments; hint: it is started by `dunlin node`"));
        return ExitCode::from(2);
    }
    let taken = io::stdin().as_fd().try_clone_to_owned();
    let channel = match taken {
        Ok(channel) => channel,
        Err(e) => {
            complain(format_args!("standard input: {e}"));
            return ExitCode::from(2);
        }
    };
    let blueprint = fdpass::receive(&channel, true).and_then(|r| wire::decode::<Blueprint>(&r.bytes));
    let blueprint = match blueprint {
        Ok(blueprint) => blueprint,
        Err(e) => {
            complain(format_args!(
                "no blueprint on standard input: {e}; hint: it is started by `dunlin node`"
            ));
            return ExitCode::from(2);
        }
    };
    match build_nest(&blueprint).and_then(|server| report_ready(server, &channel)) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(server)) => {
            drop(channel);
            server.run()
        }
        Err(StepError { step, why }) => {
            complain(format_args!("{step}: {why}"));
            let report = || -> io::Result<()> {
                let bytes = wire::encode(&Built::Failed { step, why })?;
                // The daemon waits on this pidfd until the process is gone.
                let this = rustix::process::pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?;
                fdpass::send(&channel, &bytes, &[this.as_fd()], None, true)
            };
            let _ = report();
            ExitCode::FAILURE
        }
    }
}

/// Leaves the machine's namespaces and forks PID 1. Only PID 1 returns a server; its parent returns `None`.
fn build_nest(blueprint: &Blueprint) -> Result<Option<serve::Server>, StepError> {
    if blueprint.version != wire::VERSION {
        let why = format!(
            "the daemon speaks version {}, this is {}",
            blueprint.version,
            wire::VERSION
        );
        return step("reading the blueprint", Err(why));
    }
    let socket = build::bind_socket(blueprint)?;
    build::join_cgroup(blueprint)?;
    build::leave_namespaces(blueprint)?;
    match step("forking PID 1", namespace::fork())? {
        Fork::Parent(_) => Ok(None),
        Fork::Child => pid_1(blueprint, socket).map(Some),
    }
}

/// Tells the daemon that the nest is ready. PID 1 then closes its standard input, so the daemon sees when no builder is
/// left.
fn report_ready(server: Option<serve::Server>, channel: &OwnedFd) -> Result<Option<serve::Server>, StepError> {
    if server.is_some() {
        let report = || -> io::Result<()> {
            let null = std::fs::File::open("/dev/null")?;
            fdpass::send(channel, &wire::encode(&Built::Ready)?, &[], None, true)?;
            Ok(rustix::stdio::dup2_stdin(&null)?)
        };
        step("reporting", report())?;
    }
    Ok(server)
}

/// Writes to the standard error, which is the log that the daemon opened. `eprintln!` would panic if the disk were
/// full.
fn complain(what: std::fmt::Arguments<'_>) {
    use io::Write;
    let _ = writeln!(io::stderr(), "dunlin init: {what}");
}

/// Turns this process into a PID 1 that is ready to serve.
fn pid_1(blueprint: &Blueprint, socket: OwnedFd) -> Result<serve::Server, StepError> {
    // Open this now, while the machine's files are seen.
    let path = blueprint
        .pid_file
        .as_ref()
        .map(|path| std::path::Path::new(std::ffi::OsStr::from_bytes(path)));
    let lasting = path.map(lasting::LastingPid::open).transpose();
    let lasting = step("opening the file of the last PID", lasting)?;
    let layers = build::furnish(blueprint)?;
    let _ = rustix::thread::set_name(c"dunlin-init");
    let (oom_score_adj, open_files) = build::privileges();
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let kernel_limit = build::pid_max(&release)?;
    let limit = blueprint.pid_limit.map_or(kernel_limit, |l| l.min(kernel_limit));
    let (modulus, slot) = (Modulus(blueprint.modulus), Slot(blueprint.slot));
    let mut allotment = step("allotting PIDs", Allotment::new(modulus, slot, limit))?;
    if let Some(lasting) = &lasting {
        lasting.continue_from(&mut allotment);
    }
    let cookie = step("drawing the cookie", random())?;
    let last_pid = std::fs::File::options()
        .read(true)
        .write(true)
        .open("/proc/sys/kernel/ns_last_pid");
    let last_pid = step("opening ns_last_pid (needs CONFIG_CHECKPOINT_RESTORE)", last_pid)?;

    let name = format!("dunlin-{:016x}", step("drawing a name", random())?);
    let reports = step("binding the surrogates' socket", surrogate::reports(name.as_bytes()))?;
    let program = step("writing the surrogates' program", surrogate::program(name.as_bytes()))?;

    let signals = step("blocking SIGCHLD", SignalFd::new(&[17]))?;
    let outbox = Arc::new(step("making the outbox", outbox::Outbox::new())?);
    let (nudger, nudges) = nudger::Nudger::new();
    let steering = steer::Steering::new(allotment, lasting, last_pid, cookie, nudger);
    let steering = Arc::new(step("making the steering", steering)?);

    // Start all threads before the filter is installed. Their clone would be notified, and nobody reads the listener
    // yet.
    let (hand_over, receive_listener) = std::sync::mpsc::channel::<Listener>();
    let (for_notify, for_nudger) = (outbox.clone(), outbox.clone());
    let notify_steering = steering.clone();
    let users = Arc::new(users::Users::default());
    let noted_users = users.clone();
    let gate = Arc::new(gate::Gate::new(groups::SpreadGroups::new(modulus, slot), users.clone()));
    for _ in 0..gate::READERS {
        let (gate, outbox) = (gate.clone(), outbox.clone());
        step(
            "starting a thread",
            thread("dunlin-paths", move || gate.read_paths(&outbox)),
        )?;
    }
    let notify_gate = gate.clone();
    let exposure = Arc::new(exposure::Exposure::new(outbox.clone()));
    let seen = exposure.clone();
    let (escorted, answers) = std::sync::mpsc::channel();
    let notify = move || {
        if let Ok(listener) = receive_listener.recv() {
            notify::run(
                &listener,
                &notify_steering,
                &noted_users,
                &notify_gate,
                (&seen, &answers),
                &for_notify,
            );
        }
        // Without this thread, every fork in the nest would hang for ever. So its end ends the nest.
        complain(format_args!("the notification thread has ended, and the nest with it"));
        std::process::exit(70);
    };
    step("starting a thread", thread("dunlin-steer", notify))?;
    let nudge = move || nudger::run(&nudges, &exposure, &for_nudger);
    step("starting a thread", thread("dunlin-nudge", nudge))?;
    let (beats, beat) = beats::Beats::new({
        let outbox = outbox.clone();
        move |event| outbox.push(event)
    });
    step("starting a thread", thread("dunlin-beat", beat))?;
    let (recorder, record, keep_journals) = written::Recorder::new(gate.founders.clone(), layers);
    step("starting a thread", thread("dunlin-written", record))?;
    step("starting a thread", thread("dunlin-journal", keep_journals))?;

    // listen(2), not bind(2), records which process a client sees as its peer (`SO_PEERCRED`), so PID 1 must call it.
    // It is called before the filter is installed, because the filter notifies it.
    step("listening", rustix::net::listen(&socket, 8))?;
    let filter = Filter {
        cookie,
        last_own_pid: LAST_OWN_PID as u32,
        modulus: u32::from(modulus.0),
        residue: u32::from(slot.0),
        ports: blueprint.network,
        shm_names: !blueprint.has_shm_service,
    };
    let listener = step("installing the seccomp filter", filter.install())?;
    let copy = step("copying the listener", listener.as_fd().try_clone_to_owned())?;
    let _ = gate
        .listener
        .set(step("copying the listener", copy.try_clone())?.into());
    step("handing the listener over", hand_over.send(Listener::from(copy)))?;
    Ok(serve::Server {
        cookie,
        residue: (modulus.0, slot.0),
        socket,
        signals,
        outbox,
        steering,
        escorted,
        users,
        listener,
        program,
        surrogates: surrogates::Surrogates::new(reports, gate.groups.clone(), gate.movers.clone()),
        launch: launch::Defaults {
            oom_score_adj,
            open_files,
        },
        death_signals: gate.death_signals.clone(),
        guarded_at: gate.guarded_at.clone(),
        reapers: gate.reapers.clone(),
        forks: gate.forks.clone(),
        tags: gate.tags.clone(),
        founders: gate.founders.clone(),
        recorder,
        store: store::Store::new(gate.is_open.clone(), gate.has_stand_ins.clone(), gate.views.clone()),
        beats,
        daemon: None,
        launches: Vec::new(),
        sent_calls: Vec::new(),
    })
}

fn thread(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    dunlin_sys::threads::spawn(name, run).map(drop)
}

fn random() -> rustix::io::Result<u64> {
    let mut bytes = [0u8; 8];
    rustix::rand::getrandom(&mut bytes, GetRandomFlags::empty())?;
    Ok(u64::from_ne_bytes(bytes))
}
