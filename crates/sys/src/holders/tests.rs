use super::*;
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};

const IN_FLIGHT: &str = "a, b = socket.socketpair(); socket.send_fds(a, [b'x'], [fd]); os.close(fd)";
const MAPPED: &str = "ctypes.CDLL(None).mmap(None, 4096, 3, 1, fd, None); os.close(fd)";

/// A process that has opened a file as `fd`, and has then run some Python.
struct Other(Child);

impl Other {
    fn start(file: impl AsFd, flags: &str, then: &str) -> Other {
        prepare().unwrap();
        let link = Descriptor::own(file).unwrap().link();
        let script = format!(
            "import ctypes, fcntl, os, socket; fd = os.open({link:?}, os.{flags}); {then}; os.write(1, b'x'); os.read(0, 1)"
        );
        let mut command = Command::new("/usr/bin/python3");
        command
            .args(["-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut other = Other(command.spawn().unwrap());
        other.0.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        other
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

fn read_only_file() -> File {
    let made = rustix::fs::memfd_create("held", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    File::open(Descriptor::own(&made).unwrap().link()).unwrap()
}

/// The PIDs of the holders that could map a file for writing. `None` if there is no such holder.
fn mappers(file: &File, exempt: &[i32]) -> Option<Vec<i32>> {
    let inquiry = Inquiry::new(Descriptor::own(file).map(|it| it.file), Access::ReadWrite, exempt);
    match inquiry.ask(file.as_fd(), Vec::new(), &|| 0) {
        Answer::None => None,
        Answer::Found(all) => Some(all.iter().map(|it| it.process).collect()),
        // Another test may stall the memory of its process.
        Answer::Unknown => mappers(file, exempt),
    }
}

#[test]
fn a_leader_is_alone_until_its_session_has_another_member() {
    let file = read_only_file();
    let is_alone = |then| crate::bpf::fields::is_alone_in_session(Other::start(&file, "O_RDONLY", then).pid());
    assert!(is_alone("os.setsid()"));
    assert!(!is_alone("os.setsid(); os.fork() or os._exit(len(os.read(0, 1)))"));
    assert!(!is_alone("pass"));
}

#[test]
fn a_file_names_the_processes_that_map_it() {
    let file = read_only_file();
    let _opener = Other::start(&file, "O_RDWR", "pass");
    assert_eq!(counts::mappers(file.as_fd()), Some([].into()));
    let others = [(); 4].map(|()| Other::start(&file, "O_RDWR", MAPPED));
    let pids = others.iter().map(Other::pid).collect();
    assert_eq!(counts::mappers(file.as_fd()), Some(pids));
}

#[test]
fn a_holder_is_found_and_named_if_proc_shows_it() {
    let file = read_only_file();
    for (then, is_shown) in [("pass", true), (MAPPED, true), (IN_FLIGHT, false)] {
        let other = Other::start(&file, "O_RDWR", then);
        assert_eq!(
            mappers(&file, &[]),
            Some(Vec::from_iter(is_shown.then(|| other.pid()))),
            "{then}"
        );
    }
}

#[test]
fn exempt_processes_and_lesser_access_do_not_count() {
    let file = read_only_file();
    let all = ["O_RDWR", "O_WRONLY", "O_RDONLY", "O_PATH"].map(|flags| Other::start(&file, flags, "os.dup(fd)"));
    assert_eq!(mappers(&file, &[all[0].pid()]), None);
    let _hidden = Other::start(&file, "O_RDWR", IN_FLIGHT);
    assert_eq!(mappers(&file, &[all[0].pid()]), Some(Vec::new()));
}

#[test]
fn a_copy_in_flight_is_a_further_reference() {
    let (_, writer) = std::io::pipe().unwrap();
    let other = Other::start(&writer, "O_RDONLY", &format!("os.dup(fd); {IN_FLIGHT}"));
    let known = Vec::from_iter(descriptors_of([other.pid()], Descriptor::own(&writer).unwrap().file));
    let counted = |known| count(writer.as_fd(), Access::Read, known).map(|it| (it.descriptions, it.references));
    assert_eq!((counted(&[]), counted(&known)), (Some((1, 0)), Some((0, 1))));
}

#[test]
fn only_the_mapping_whose_description_has_the_lock_is_listed() {
    let file = read_only_file();
    let locks = [
        "fcntl.flock(fd, fcntl.LOCK_SH)",
        "fcntl.fcntl(fd, fcntl.F_OFD_SETLK, bytes(32))",
        "pass",
    ];
    let all = locks.map(|lock| Other::start(&file, "O_RDWR", &format!("{lock}; {MAPPED}")));
    assert_eq!(
        all.each_ref().map(|it| locked_mappings(it.pid()).unwrap().len()),
        [1, 1, 0]
    );
}
