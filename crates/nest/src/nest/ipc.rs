//! The daemon's requests to the [deputy](crate::deputy), and its start.

use super::Nest;
use super::start::{LOG_NAME, connect, packet_socket};
use crate::deputy::messages::{FromDeputy, SOCKET_NAME, ToDeputy};
use crate::deputy::{PATIENCE, ROLE};
use crate::wire;
use dunlin_sys::fdpass;
use dunlin_sys::mutex::lock;
use dunlin_sys::spawn::with_stdio_alone;
use rustix::net::SocketAddrUnix;
use rustix::net::sockopt::{self, Timeout};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Mutex;

impl Nest {
    /// Asks the deputy. `None` if the nest has none.
    pub fn ask_deputy(&self, request: &ToDeputy) -> io::Result<Option<FromDeputy>> {
        self.ask_deputy_with(request, None)
    }

    /// Asks the deputy, and starts it first if the nest has none. `fd` goes along.
    pub fn use_deputy(&self, request: &ToDeputy, fd: Option<BorrowedFd<'_>>) -> io::Result<FromDeputy> {
        let mut answer = self.ask_deputy_with(request, fd)?;
        if answer.is_none() {
            self.start_deputy()?;
            answer = self.ask_deputy_with(request, fd)?;
        }
        match answer.ok_or(io::ErrorKind::ConnectionRefused)? {
            FromDeputy::Failed(why) => Err(io::Error::other(why)),
            answer => Ok(answer),
        }
    }

    /// Fails unless the deputy answers. This starts it.
    pub fn ensure_deputy(&self) -> io::Result<()> {
        self.use_deputy(&ToDeputy::Ping, None).map(drop)
    }

    fn ask_deputy_with(&self, request: &ToDeputy, fd: Option<BorrowedFd<'_>>) -> io::Result<Option<FromDeputy>> {
        let Some(socket) = self.connect_deputy()? else {
            return Ok(None);
        };
        sockopt::set_socket_timeout(&socket, Timeout::Recv, Some(PATIENCE))?;
        fdpass::send(&socket, &wire::encode(request)?, fd.as_slice(), None, false)?;
        wire::decode(&fdpass::receive(&socket, true)?.bytes).map(Some)
    }

    /// Starts the deputy unless it runs. It can be asked at once.
    fn start_deputy(&self) -> io::Result<()> {
        static STARTING: Mutex<()> = Mutex::new(());
        let _turn = lock(&STARTING);
        if self.connect_deputy()?.is_some() {
            return Ok(());
        }
        let (path, socket) = (self.0.socket.with_file_name(SOCKET_NAME), packet_socket()?);
        // If an old socket stays, bind(2) says so.
        let _ = fs::remove_file(&path);
        rustix::net::bind(&socket, &SocketAddrUnix::new(&path)?)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        rustix::net::listen(&socket, i32::MAX)?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(path.with_file_name(LOG_NAME))?;
        let needed = [socket.as_fd(), self.0.init.as_fd(), log.as_fd()];
        let mut deputy = dunlin_sys::stall::apart(needed, |[socket, init, log]| {
            let mut command = Command::new("/proc/self/exe");
            command
                .arg0("dunlin")
                .args(["init", ROLE])
                .args(&self.0.cgroup)
                .current_dir("/");
            command.stdin(socket).stdout(init).stderr(log);
            with_stdio_alone(&mut command).spawn()
        })?;
        dunlin_sys::threads::spawn("reap deputy", move || deputy.wait()).map(drop)
    }

    fn connect_deputy(&self) -> io::Result<Option<OwnedFd>> {
        match connect(&self.0.socket.with_file_name(SOCKET_NAME)) {
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => Ok(None),
            connected => connected.map(Some),
        }
    }
}
