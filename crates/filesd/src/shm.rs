//! The process of the shm service, which answers the kernel's calls on /dev/shm. See [`dunlin_files::shm`].

mod kernel;
mod line;
mod lock_table;
mod server;

use dunlin_files::shm::store::Store;
use dunlin_sys::confinement::{Profile, confine};
use kernel::Kernel;
use line::Line;
use rustix::event::PollFlags;
use rustix::fs::Mode;
use server::{KEPT_FOR, READERS, Server};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The process that [`dunlin_files::shm::service::ShmMount::make`] has started. It returns at once, and leaves a child that serves until init has ended.
pub fn run(cgroup: Option<&Path>) -> io::Result<()> {
    let Some([device, store, state_dir, init]) = dunlin_files::process::detach(c"dunlin-shm", cgroup)? else {
        return Ok(());
    };
    confine(Profile::ShmService)?;
    rustix::process::umask(Mode::empty());
    let server = Arc::new(Server::new(Store(store), Line::new(state_dir))?);
    let mut config = fuser::Config::default();
    config.n_threads = Some(READERS);
    let session = fuser::Session::from_fd(Kernel(server.clone()), device, fuser::SessionACL::All, config)?;
    dunlin_files::spawn("init", move || {
        while !dunlin_sys::poll::until(&init, PollFlags::IN, std::time::Instant::now() + KEPT_FOR).unwrap_or(false) {
            server.release_kept();
        }
        std::process::exit(0);
    });
    session.run()
}
