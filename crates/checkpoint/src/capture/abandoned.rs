//! Finds processes that a dead daemon has left in the middle of a move, and lets them run on or turns them into images.
//!
//! Such a process still has the dead daemon's arena, which records what each thread did before it was stopped. The
//! caller decides what becomes of the process.
//!
//! The recorded registers are restored only if the thread is in the arena's loop, where nothing of the program runs. If
//! the thread is in a refuge, the frame there has its state. Any other thread runs the program and simply continues.

mod locker;

pub use locker::Locker;

use crate::capture::freeze::{Keeper, LeftBehind, leave_image};
use dunlin_process::error::CaptureError;
use dunlin_process::memory::aio;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::note::Note;
use dunlin_process::tracee::pending::bring_back;
use dunlin_process::tracee::registers::abort_sequence;
use dunlin_process::tracee::stop::{PATIENCE, stop_all, stop_all_within};
use dunlin_process::tracee::{SCRIPT_MASK, STEP_MASK, death_signal, ended, parked, writes};
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::{Foothold, inject, syscall_instruction};
use dunlin_sys::nr;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::ptrace::{BRIEF_TRACER, Options, Running, Stopped, TraceError, as_tracer};
use dunlin_sys::refuge::{Others, Refuge};
use dunlin_sys::script::Held;
use std::time::{Duration, Instant};

/// A process with a foothold, but without a tracer.
pub struct Abandoned {
    /// The PID in the nest.
    pub pid: Pid,
    /// The PID on this machine.
    pub host: i32,
    foothold: Foothold,
}

impl Abandoned {
    /// Looks at a process. `None` if it has no foothold.
    pub fn find(pid: Pid, host: i32) -> Result<Option<Abandoned>, CaptureError> {
        let found = Foothold::find(host)?;
        Ok(found.map(|foothold| Abandoned { pid, host, foothold }))
    }

    /// Whether the process is a copy that was being restored here.
    pub fn is_blank(&self) -> bool {
        Note::of(&self.foothold).blank
    }

    /// The number of the arena. Only processes that share this memory have the same number, and it is never used again.
    pub fn arena(&self) -> std::io::Result<u64> {
        self.foothold.arena.number()
    }

    /// Whether a thread waits in the loop or is about to. Or whether the first thread is in a refuge, where it waits
    /// while the loop is removed.
    pub fn waits(&self) -> bool {
        self.is_in_loop() || in_refuge(self.host, |_, _| Ok(())).is_ok_and(|found| found.is_some())
    }

    fn is_in_loop(&self) -> bool {
        let Ok(tids) = ProcDir::process(self.host).threads() else {
            return false;
        };
        let has = |tid| place_of(self.host, tid).is_some_and(|(rip, rsp)| self.foothold.arena.has(rip, rsp));
        tids.into_iter().any(has)
    }

    /// Lets the process run on where it was. If it was stopped by a signal, it stays stopped. A thread may be in an
    /// injected call that waits for a page from another node; this lasts `patience` at most.
    ///
    /// `end_lending` is for a process that may be dropping lent pages. It is called when no such call can follow, also after the
    /// death of this daemon, and the program does not run yet.
    pub fn run_on(self, patience: Duration, end_lending: Option<&dyn Fn()>) -> Result<(), CaptureError> {
        let mut threads = stop_all_within(self.host, patience)?;
        if let Some(end_lending) = end_lending {
            for thread in &mut threads {
                let now = thread.own().registers;
                if self.foothold.arena.has(now.rip, now.rsp) {
                    thread.own_mut().registers = parked(&self.foothold, &now);
                    thread.give_back()?;
                }
            }
            end_lending();
        }
        let first = threads.iter().position(|thread| thread.tid() == self.host);
        let mut leader = threads.swap_remove(first.ok_or(CaptureError::Gone)?);
        bring_back(&leader, self.pid, &self.foothold)?;
        let memory = std::fs::File::open(ProcDir::process(self.host).path("mem"))?;
        aio::recover(aio::Target {
            pid: self.pid,
            host: self.host,
            thread: &leader,
            foothold: &self.foothold,
            memory: &memory,
        })?;
        let note = Note::of(&self.foothold);
        let arena = &self.foothold.arena;
        let held = arena.held();
        // The recorded state of a thread that was made to do something else, and whether it is in the loop.
        let look = |now: &Held| {
            let is_inside = arena.has(now.registers.rip, now.registers.rsp);
            let before = held.iter().find(|held| held.tid == now.tid).copied();
            (is_inside, before.filter(|_| is_inside || is_script_mask(now.mask)))
        };
        for thread in &mut threads {
            let (is_inside, before) = look(thread.own());
            if !is_inside {
                make_again(thread, self.host);
            }
            if let Some(before) = before {
                let own = thread.own_mut();
                own.mask = before.mask;
                if is_inside {
                    own.registers = before.registers;
                }
            }
            thread.finish()?;
        }
        let (is_inside, before) = match Refuge::escaped(&leader, self.host)? {
            Some(escaped) => (true, Some(escaped)),
            None => look(leader.own()),
        };
        match before {
            Some(before) if is_inside => *leader.own_mut() = before,
            before => {
                let own = leader.own_mut();
                own.registers = ended::made_again(&own.registers).unwrap_or(own.registers);
                own.mask = before.map_or(own.mask, |before| before.mask);
                abort_sequence(&mut leader, &memory)?;
            }
        }
        if before.is_none() {
            // Until the thread is in its refuge, its signal mask is not its own. Record its state for the case that we
            // die now.
            arena.hold(held.len(), leader.own());
        }
        leader.block_signals()?;
        if let Some(refuge) = Refuge::find(self.host, self.foothold.syscall_at)? {
            leader.enter_refuge(&refuge, Others::Stopped)?;
        }
        note.trap.put_back(&leader, &self.foothold, &note.actions())?;
        self.close_userfaultfd(&leader)?;
        // Only the first thread may make calls, because only it has a refuge.
        let calls = Stopped::find(self.host)?;
        for thread in threads.iter_mut().chain([&mut leader]) {
            let mut call = |number, arguments| Ok(calls.inject(self.foothold.syscall_at, number, arguments)?);
            if let Some(resumed) = writes::resuming(thread.own(), self.host, &memory, &mut call)? {
                thread.own_mut().registers = resumed;
                thread.expect_release();
            }
        }
        // This also removes the loop.
        clear_away(&leader, self.host, self.foothold.syscall_at)?;
        leader.release()?;
        threads.into_iter().try_for_each(Borrowed::release)?;
        Ok(())
    }

    /// Closes the userfaultfd that the dead daemon was taking out of the process.
    fn close_userfaultfd(&self, thread: &Stopped) -> Result<(), CaptureError> {
        let fd = match self.foothold.arena.first_call() {
            (nr::USERFAULTFD, _, answer) => answer as u64,
            (nr::CLOSE, [fd, ..], _) => fd,
            _ => return Ok(()),
        };
        let link = ProcDir::process(self.host)
            .link(&format!("fd/{fd}"))
            .unwrap_or_default();
        if link.as_os_str().as_encoded_bytes() != b"anon_inode:[userfaultfd]" {
            return Ok(());
        }
        let at = self.foothold.syscall_at;
        inject(thread, at, "close", nr::CLOSE, [fd, 0, 0, 0, 0, 0])?;
        Ok(())
    }

    /// See [`Frozen::clear_death_signal`](crate::capture::freeze::Frozen::clear_death_signal). The process stays parked.
    pub fn clear_death_signal(&self) -> Result<(), CaptureError> {
        let threads = stop_all(self.host)?;
        let cleared = death_signal::clear(&self.foothold, &Vec::from_iter(&threads));
        threads.into_iter().try_for_each(|thread| thread.detach(0))?;
        cleared
    }

    /// Leaves the memory to a keeper after the commit, as
    /// [`Frozen::into_image`](crate::capture::freeze::Frozen::into_image) does. `keeper` is the one that the dead
    /// daemon has already made, if there is one.
    pub fn into_image(
        self,
        pending: Vec<i32>,
        keeper: Option<Pid>,
        is_keeperless: bool,
    ) -> Result<LeftBehind, CaptureError> {
        let mut threads = stop_all(self.host)?;
        threads.sort_by_key(|thread| thread.tid() != self.host);
        if keeper.is_some() {
            let mut threads = threads.into_iter();
            let leader = threads.next().ok_or(CaptureError::Gone)?;
            threads.try_for_each(|thread| thread.detach(0))?;
            leader.set_signal_mask(SCRIPT_MASK)?;
            return Ok(LeftBehind {
                keeper,
                lacks_keeper: false,
                leader,
                foothold: self.foothold,
            });
        }
        let keeper = (!is_keeperless).then_some(Keeper::Parks);
        leave_image(self.foothold, threads, pending, keeper)
    }
}

/// Whether a thread has this mask because it was running a script. SIGKILL and SIGSTOP cannot be blocked, so they are
/// ignored.
fn is_script_mask(mask: u64) -> bool {
    const NEVER: u64 = 1 << 8 | 1 << 18;
    [SCRIPT_MASK, STEP_MASK].contains(&(mask | NEVER))
}

/// The instruction and stack pointers of a thread that is not traced. If the thread runs, it is stopped for a moment.
fn place_of(host: i32, tid: i32) -> Option<(u64, u64)> {
    let text = ProcDir::thread(host, tid).text("syscall").ok()?;
    let mut words = text.split_ascii_whitespace().rev();
    let mut word = || u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok();
    if let (Some(rip), Some(rsp)) = (word(), word()) {
        return Some((rip, rsp));
    }
    let look = |thread: &mut Borrowed| {
        let now = thread.own().registers;
        hide_stop(thread, host);
        Ok((now.rip, now.rsp))
    };
    with_stopped(tid, look).ok()?
}

/// Has a thread that was stopped only to be looked at go on with the call that the stop has ended.
fn hide_stop(thread: &mut Borrowed, host: i32) {
    make_again(thread, host);
    let memory = std::fs::File::open(ProcDir::process(host).path("mem")).map_err(CaptureError::from);
    if let Err(error) = memory.and_then(|memory| writes::continue_cut(thread, host, &memory)) {
        tracing::debug!(host, %error, "a write that a stop has cut short may stay short");
    }
}

/// Makes a stopped thread repeat a call that failed with EINTR because of our stop. If a signal would have interrupted
/// the call anyway, the thread sees the EINTR.
fn make_again(thread: &mut Borrowed, host: i32) {
    let Held { tid, mask, registers } = *thread.own();
    let Some(again) = ended::made_again(&registers) else {
        return;
    };
    let leader_mask = ProcDir::process(host).status().map_or(0, |status| status.blocked);
    if !ended::is_signalled(host, tid, mask, leader_mask) {
        thread.own_mut().registers = again;
    }
}

/// Attaches to a thread from which a dead daemon may not be detached yet. `None` if another process traces it, such as
/// a debugger.
fn seize_released(tid: i32) -> Result<Option<Running>, CaptureError> {
    const LETS_GO_WITHIN: Duration = Duration::from_millis(200);
    let deadline = Instant::now() + LETS_GO_WITHIN;
    loop {
        match Running::seize(tid, Options::default()) {
            Err(TraceError::Refused { .. }) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(1));
            }
            Err(TraceError::Refused { .. }) => return Ok(None),
            other => return Ok(Some(other?)),
        }
    }
}

/// Restores the first thread of a process if it waits in a refuge, because the daemon died during an injected call.
/// Returns whether it did.
pub fn fetch_from_refuge(host: i32) -> Result<bool, CaptureError> {
    let fetched = in_refuge(host, |thread, held| {
        let at = syscall_instruction(&ProcDir::process(host))?;
        *thread.own_mut() = held;
        thread.block_signals()?;
        if let Some(refuge) = Refuge::find(host, at)? {
            thread.enter_refuge(&refuge, Others::Run)?;
            clear_away(thread, host, at)?;
        }
        Ok(())
    })?;
    Ok(fetched.is_some())
}

/// Makes a thread close and unmap what exists of an arena, even if it was only partly planted.
fn clear_away(thread: &Stopped, host: i32, at: u64) -> Result<(), CaptureError> {
    let dir = ProcDir::process(host);
    for entry in std::fs::read_dir(dir.path("fd"))? {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok());
        // If a descriptor is closed meanwhile, it was not an arena's.
        let link = std::fs::read_link(entry.path()).unwrap_or_default();
        if let Some(number) = number.filter(|_| Foothold::is_arena_name(link.as_os_str().as_encoded_bytes())) {
            inject(thread, at, "close", nr::CLOSE, [number, 0, 0, 0, 0, 0])?;
        }
    }
    for arena in maps::parse(&dir.bytes("maps")?).map_err(std::io::Error::from)? {
        if Foothold::is_arena(&arena) {
            let place = [arena.start, arena.length(), 0, 0, 0, 0];
            inject(thread, at, "munmap", nr::MUNMAP, place)?;
        }
    }
    Ok(())
}

/// Whether this is the child of a clone(2) that a dead daemon had injected into a program. It shares the program's
/// memory and waits for ever, so it must be ended. This must be asked before the program is
/// [fetched](fetch_from_refuge), because the program may then overwrite what marks the clone.
pub fn is_abandoned_clone(host: i32) -> Result<bool, CaptureError> {
    let is_clone = if_running(host, |thread| {
        let is_clone = Refuge::is_clone(thread, host)?;
        if !is_clone {
            hide_stop(thread, host);
        }
        Ok(is_clone)
    })?;
    Ok(is_clone == Some(true))
}

/// Stops the first thread of a process. If it is in a refuge, calls `work` with its saved state.
fn in_refuge<T: Send>(
    host: i32,
    work: impl FnOnce(&mut Borrowed, Held) -> Result<T, CaptureError> + Send,
) -> Result<Option<T>, CaptureError> {
    let done = if_running(host, |thread| match Refuge::escaped(thread, host)? {
        Some(held) => work(thread, held).map(Some),
        None => {
            hide_stop(thread, host);
            Ok(None)
        }
    })?;
    Ok(done.flatten())
}

/// Stops the first thread of a process for `work` if it runs, as a thread in a refuge does all the time.
fn if_running<T: Send>(
    host: i32,
    work: impl FnOnce(&mut Borrowed) -> Result<T, CaptureError> + Send,
) -> Result<Option<T>, CaptureError> {
    // Or it was stopped in its refuge.
    let dir = ProcDir::process(host);
    let text = dir.text("syscall").unwrap_or_default();
    if dir.is_ending() || !text.starts_with("running") && !text.starts_with("-1 ") {
        return Ok(None);
    }
    with_stopped(host, |thread| {
        thread.suspend_filters()?;
        work(thread)
    })
}

/// `None` if another process traces the thread. Only the end of its tracer releases a thread that has not stopped in time.
fn with_stopped<T: Send>(
    tid: i32,
    work: impl FnOnce(&mut Borrowed) -> Result<T, CaptureError> + Send,
) -> Result<Option<T>, CaptureError> {
    as_tracer(BRIEF_TRACER, || {
        let Some(running) = seize_released(tid)? else {
            return Ok(None);
        };
        let mut thread = Borrowed::new(running.stop(Instant::now() + PATIENCE)?.0)?;
        let done = work(&mut thread)?;
        thread.release()?;
        Ok(Some(done))
    })?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_thread_that_does_not_stop_in_time_runs_on_later() {
        // With CLONE_VFORK, the parent cannot stop until its child has read all input.
        let script = "import ctypes, os; ctypes.CDLL(None).syscall(56, 0x4011, 0, 0, 0, 0) or (os.write(1, b'x'), os.read(0, 1))";
        let mut child = Command::new("/usr/bin/python3")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert!(with_stopped(child.id() as i32, |_| Ok(())).is_err());
        assert!(child.wait().unwrap().success());
    }

    #[test]
    fn a_script_mask_is_recognized_without_sigkill_and_sigstop() {
        assert!(is_script_mask(0xffff_ffff_fffb_feef) && is_script_mask(0xffff_ffff_fffb_feff));
        assert!(!is_script_mask(0) && !is_script_mask(0x1_0000));
    }
}
