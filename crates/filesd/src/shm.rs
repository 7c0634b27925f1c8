//! The processes of the shm service, which answers the kernel's calls on /dev/shm. See [`dunlin_files::shm`].

mod guardian;
mod kernel;
mod line;
mod lock_table;
mod notes;
mod payers;
mod server;

use dunlin_files::shm::store::Store;
use dunlin_sys::confinement::{Profile, confine};
use dunlin_sys::fuse_connection;
use guardian::{Birth, Life};
use kernel::Kernel;
use line::Line;
use notes::Notes;
use payers::Payers;
use rustix::event::PollFlags;
use rustix::fs::Mode;
use server::{KEPT_FOR, READERS, Server};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// Room for FUSE_INIT or its reply. The kernel wants a buffer of this size for any request.
const GREETING_BYTES: usize = 8 << 10;

/// The process that [`dunlin_files::shm::service::ShmMount::make`] has started. It returns at once, and leaves a guardian
/// whose child serves until init has ended.
pub fn run(cgroup: Option<&Path>) -> io::Result<()> {
    let Some([device, store, state_dir, init]) = dunlin_files::process::detach(c"dunlin-guardian", cgroup)? else {
        return Ok(());
    };
    let (notes, salt) = (Notes::file()?, dunlin_sys::random());
    let greeting = read_message(&device)?;
    let Life { number, guardian } = match guardian::run()? {
        None => return Ok(()),
        Some(Birth::Service(life)) => life,
        Some(Birth::Payer(line, group)) => {
            drop((device, store, state_dir, init, notes));
            return payers::serve(&line, &group);
        }
    };
    rustix::thread::set_name(c"dunlin-shm")?;
    rustix::process::umask(Mode::empty());
    confine(Profile::ShmService)?;
    let (device, notes) = (Arc::new(device), Arc::new(Notes::take_up(notes)?));
    let (line, payers) = (Line::new(state_dir, notes.clone()), Payers::new(guardian));
    let server = Arc::new(Server::new(
        Store(store),
        device.clone(),
        line,
        payers,
        notes,
        (salt, number),
    )?);
    let session = resume(Kernel(server.clone()), &device, &greeting)?;
    dunlin_files::spawn("init", move || {
        while !dunlin_sys::poll::until(&init, PollFlags::IN, std::time::Instant::now() + KEPT_FOR).unwrap_or(false) {
            server.release_kept();
        }
        std::process::exit(0);
    });
    session.run()
}

fn read_message(from: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut message = Vec::with_capacity(GREETING_BYTES);
    rustix::io::read(from, rustix::buffer::spare_capacity(&mut message))?;
    Ok(message)
}

/// A session that goes on where the last service has stopped. `greeting` is the connection's FUSE_INIT.
fn resume(kernel: Kernel, device: &OwnedFd, greeting: &[u8]) -> io::Result<fuser::Session<Kernel>> {
    let (ours, theirs) = guardian::socket_pair()?;
    rustix::io::write(&ours, greeting)?;
    let mut config = fuser::Config::default();
    config.n_threads = Some(READERS);
    let mut session = fuser::Session::from_fd(kernel, theirs, fuser::SessionACL::All, config)?;
    match rustix::io::write(device, &read_message(&ours)?) {
        // An earlier service has answered.
        Ok(_) | Err(rustix::io::Errno::NOENT) => {}
        Err(error) => return Err(error.into()),
    }
    fuse_connection::switch(&mut session, device.as_fd())?;
    fuse_connection::resend(device.as_fd()).map(|()| session)
}
