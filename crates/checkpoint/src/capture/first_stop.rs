//! Plants the foothold in a program, asks the program what /proc does not tell, and removes the foothold again.

use super::ahead;
use super::questions::{ProcessAnswers, ProcessQuestions};
use dunlin_process::confinement::landlock::{self, Comparison};
use dunlin_process::confinement::{filters, keys};
use dunlin_process::error::CaptureError;
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::nest_pid;
use dunlin_process::tracee::pause::Pause;
use dunlin_process::tracee::trap::Trap;
use dunlin_sys::Errno;
use dunlin_sys::foothold::{Foothold, FootholdError};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::PosixTimer;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::script::Script;
use dunlin_sys::uffd::Uffd;

/// Looks for obstacles by running scripts.
type Check<'a> = &'a dyn Fn(&Stopped, &Foothold) -> Result<(), CaptureError>;

/// What a process has answered at its first stop.
pub(super) struct FirstAnswers {
    pub(super) answers: ProcessAnswers,
    pub(super) is_confined: bool,
    pub(super) key: Option<String>,
    pub(super) watched: Option<Uffd>,
    pub(super) for_file_pages: Option<Uffd>,
}

/// Plants the foothold and asks the process what only it can answer. After an error, the foothold is removed.
pub(super) fn plant(
    pause: &mut Pause,
    about: (&[PosixTimer], Option<Comparison>, Check<'_>),
    trap: Trap,
    watch: bool,
) -> Result<(Foothold, FirstAnswers), CaptureError> {
    pause.ready_for_calls()?;
    let foothold = Foothold::plant(pause, pause.tid(), &[]).map_err(|error| not_planted(pause.tid(), error))?;
    foothold.arena.hold(0, pause.own());
    match ask(pause, &foothold, about, trap, watch) {
        Ok(answers) => Ok((foothold, answers)),
        Err(error) => {
            foothold.uproot(pause)?;
            Err(error)
        }
    }
}

fn not_planted(host: i32, error: FootholdError) -> CaptureError {
    const EACCES: Errno = Errno(13);
    let FootholdError::Forbidden {
        call: "memfd_create",
        errno: EACCES,
    } = error
    else {
        return error.into();
    };
    let (pid, why) = (
        nest_pid(host),
        "it may make no executable memory file, which a move needs",
    );
    CaptureError::Obstacles(vec![obstacle(
        pid,
        "permission",
        format_args!("process {pid}"),
        why,
        "set vm.memfd_noexec below 2 in its PID namespace",
    )])
}

fn ask(
    thread: &Stopped,
    foothold: &Foothold,
    (timers, comparison, check): (&[PosixTimer], Option<Comparison>, Check<'_>),
    trap: Trap,
    watch: bool,
) -> Result<FirstAnswers, CaptureError> {
    if let Some(found) = dunlin_process::namespaces::lowered_limit(thread, foothold)? {
        return Err(CaptureError::Obstacles(vec![found]));
    }
    let mut script = Script::new(&foothold.arena);
    let questions = ProcessQuestions::ask(&mut script, timers);
    let compared = landlock::ask(&mut script, comparison);
    let answers = script.run(thread)?;
    let is_confined = landlock::is_confined(&answers, compared);
    let mut answers = questions.read(&answers);
    trap.correct(&mut answers.signals.actions);
    let key = keys::own(thread, &foothold.arena)?;
    let checked = check(thread, foothold);
    let watched = watch.then(|| ahead::userfaultfd_of(thread, thread.tid(), foothold));
    // Without it, the freeze compares those pages.
    let for_file_pages = ahead::userfaultfd_of(thread, thread.tid(), foothold).ok();
    trap.put_back(thread, foothold, &answers.signals.actions)?;
    checked?;
    Ok(FirstAnswers {
        answers,
        is_confined,
        key,
        watched: watched.transpose()?,
        for_file_pages,
    })
}

/// Removes the foothold from a running process. Returns `reason`.
pub(super) fn give_up(host: i32, foothold: &Foothold, reason: CaptureError) -> CaptureError {
    let undo = || -> Result<(), CaptureError> {
        let mut pause = Pause::begin(host)?;
        // If the process has executed another program, the foothold is gone.
        if foothold.is_planted(host) && filters::dispatch(nest_pid(host), &pause).is_ok() {
            pause.ready_for_calls()?;
            foothold.uproot(&pause)?;
        }
        Ok(pause.end()?)
    };
    if let Err(error) = undo()
        && !ProcDir::process(host).is_ending()
    {
        // An unused mapping stays in the program. It does no harm.
        tracing::warn!(host, %error, "the foothold could not be taken out");
    }
    reason
}
