//! Keeps a site up after its test has passed or failed, for a person to look at.
//!
//! With `DUNLIN_MACHINES_HOLD=SECONDS` the test prints the path of a socket. A connection sends a machine's name or `host`, and
//! a script, and gets the output. The site ends at `end`, or when nothing was sent for SECONDS.

use super::{PATIENCE, Site};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;

pub(super) fn if_asked(site: &Site) {
    let Ok(seconds) = std::env::var("DUNLIN_MACHINES_HOLD") else {
        return;
    };
    let idle = Timespec {
        tv_sec: seconds.parse().expect("DUNLIN_MACHINES_HOLD is a number of seconds"),
        tv_nsec: 0,
    };
    let private = site.workshop.subdir("hold");
    std::fs::set_permissions(&private, PermissionsExt::from_mode(0o700)).expect("its mode");
    let path = private.join("socket");
    let listener = UnixListener::bind(&path).expect("a socket");
    // The test runner would keep back what `eprintln!` prints.
    let hint = format!("echo 'n1 uname -r' | socat -t 400 - UNIX:{}", path.display());
    let _ = writeln!(std::io::stderr(), "the site is held: {hint}");
    while poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&idle)) == Ok(1) {
        let Ok((mut caller, _)) = listener.accept() else { return };
        let mut request = String::new();
        let _ = caller.read_to_string(&mut request);
        let (place, script) = request.split_once(char::is_whitespace).unwrap_or((&request, ""));
        let machine = site.machines().into_iter().find(|machine| machine.name() == place);
        let done = match (machine, place) {
            (Some(machine), _) => machine.exchange(script, &[], PATIENCE),
            (None, "host") => Ok(site.host.does(script)),
            (None, "end") => return,
            _ => Err(std::io::Error::other("begin with a machine's name, host or end")),
        };
        let _ = match done {
            Ok(done) => writeln!(caller, "{}[exit code {}]", done.said, done.code),
            Err(error) => writeln!(caller, "{error}"),
        };
    }
}
