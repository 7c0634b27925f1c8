//! Changes the capacity of pipes. See F_SETPIPE_SZ in fcntl(2).

use crate::mutex::lock;
use rustix::fs::{FlockOperation, flock};
use rustix::pipe::fcntl_setpipe_size;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard};

const LIMIT: &str = "/proc/sys/fs/pipe-max-size";

/// The largest capacity that we give a pipe, in bytes.
pub const MAX_PIPE_BYTES: u64 = 16 << 20;

/// Changes the capacity of a pipe and returns the new one in bytes. Without CAP_SYS_RESOURCE, the daemon must raise the
/// limit for the whole machine (`/proc/sys/fs/pipe-max-size`) for a moment. Daemons on one machine do this one after
/// another.
pub fn resize(pipe: &OwnedFd, size: usize) -> io::Result<usize> {
    resize_and(pipe, size, |capacity| capacity)
}

/// The same, but `then` gets the capacity. It may give that to other pipes by a plain fcntl(2).
pub fn resize_and<T>(pipe: &OwnedFd, size: usize, then: impl FnOnce(usize) -> T) -> io::Result<T> {
    match fcntl_setpipe_size(pipe, size) {
        Err(rustix::io::Errno::PERM) if size as u64 <= MAX_PIPE_BYTES => {}
        answer => return Ok(then(answer?)),
    }
    let _turn = Turn::wait()?;
    let before = std::fs::read_to_string(LIMIT)?;
    std::fs::write(LIMIT, MAX_PIPE_BYTES.to_string())?;
    let answer = fcntl_setpipe_size(pipe, size).map(then);
    let stays = |error| io::Error::other(format!("{LIMIT} stays at {MAX_PIPE_BYTES}: {error}"));
    std::fs::write(LIMIT, before.trim()).map_err(stays)?;
    Ok(answer?)
}

/// The right to change the machine's limit. A lab has several daemons on one machine. Without this lock, one of them
/// could restore the limit while another needs it raised, or restore a raised one for good.
struct Turn {
    _lock: std::fs::File,
    _thread: MutexGuard<'static, ()>,
}

impl Turn {
    fn wait() -> io::Result<Turn> {
        const LOCK: &str = "/run/dunlin-pipe-max-size.lock";
        static ONE: Mutex<()> = Mutex::new(());
        let thread = lock(&ONE);
        let mut how = std::fs::File::options();
        let lock = how.create(true).truncate(false).write(true).open(LOCK)?;
        flock(&lock, FlockOperation::LockExclusive)?;
        Ok(Turn {
            _lock: lock,
            _thread: thread,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::pipe::{PipeFlags, pipe_with};
    use std::process::Command;

    const ROLE: &str = "DUNLIN_TEST_RESIZES_PIPES";

    /// Runs several processes at once, as a lab runs several daemons.
    #[test]
    fn daemons_enlarge_pipes_at_the_same_time() {
        if std::env::var_os(ROLE).is_some() {
            for _ in 0..300 {
                let (_reading, writing) = pipe_with(PipeFlags::CLOEXEC).unwrap();
                assert_eq!(resize(&writing, 2 << 20).unwrap(), 2 << 20);
            }
            return;
        }
        // Set the default limit. With a higher one, nobody would have to change it.
        let _raised = Lowered::to("1048576\n");
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "pipe_size::tests::daemons_enlarge_pipes_at_the_same_time"]);
        command.env(ROLE, "1");
        let others = [(); 4].map(|()| command.spawn().unwrap());
        for mut other in others {
            assert!(other.wait().unwrap().success());
        }
        assert_eq!(std::fs::read_to_string(LIMIT).unwrap(), "1048576\n");
    }

    /// Sets the limit for the time of a test.
    struct Lowered(String);

    impl Lowered {
        fn to(limit: &str) -> Lowered {
            let _turn = Turn::wait().unwrap();
            let before = std::fs::read_to_string(LIMIT).unwrap();
            std::fs::write(LIMIT, limit).unwrap();
            Lowered(before)
        }
    }

    impl Drop for Lowered {
        fn drop(&mut self) {
            let _ = std::fs::write(LIMIT, &self.0);
        }
    }
}
