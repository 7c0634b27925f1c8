//! A blocking write that a stop cuts short goes on, and returns what it would have returned without the stop.

use dunlin_process::tracee::pause::Pause;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

const BYTES: usize = 251 * 8000;

/// A program that makes one call to write [`BYTES`] to its standard output, and tells the result.
struct Writer(Child);

impl Writer {
    fn start(call: &str, output: OwnedFd) -> Writer {
        let program = format!(
            "import os, signal, socket, sys\n\
             signal.signal(signal.SIGUSR1, lambda *_: None)\n\
             signal.siginterrupt(signal.SIGUSR1, False)\n\
             data = bytes(range(251)) * 8000\n\
             parts = [data[:7], b'', data[7:500_000], data[500_000:]]\n\
             file = os.memfd_create('data')\n\
             os.pwrite(file, data, 0)\n\
             print({call}, file=sys.stderr)"
        );
        let mut command = Command::new("python3");
        command.args(["-c", &program]).stdin(Stdio::null());
        Writer(command.stdout(output).stderr(Stdio::piped()).spawn().unwrap())
    }

    fn dir(&self) -> ProcDir {
        ProcDir::process(self.0.id() as i32)
    }

    /// Returns when the program waits in a call on its standard output, or in the continuation.
    fn until_blocked(&self) {
        while !matches!(self.dir().call(), Some((nr::PPOLL, _) | (_, [1, ..]))) {
            assert!(!self.dir().is_ending(), "the write has returned early");
            std::thread::yield_now();
        }
    }

    fn pause(&self) -> Pause {
        self.until_blocked();
        Pause::begin(self.0.id() as i32).unwrap()
    }

    fn result(mut self) -> String {
        let mut text = String::new();
        self.0.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        text.trim().to_owned()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn is_written_whole(call: &str, mut input: impl Read, output: OwnedFd) {
    let writer = Writer::start(call, output);
    let (mut bytes, mut mappings) = (vec![0; BYTES], Vec::new());
    let (early, late) = bytes.split_at_mut(900_000);
    for part in early.chunks_mut(300_000) {
        input.read_exact(part).unwrap();
        // The second stop finds a call that has written nothing more.
        for _ in 0..2 {
            writer.pause().end().unwrap();
        }
        mappings.push(writer.dir().text("maps").unwrap());
    }
    input.read_exact(late).unwrap();
    assert_eq!(writer.result(), BYTES.to_string(), "{call}");
    assert_eq!(input.read(&mut [0]).unwrap(), 0, "{call}");
    let is_right = |(at, byte): (usize, &u8)| usize::from(*byte) == at % 251;
    assert!(bytes.iter().enumerate().all(is_right), "{call}");
    assert_eq!(mappings[0], mappings[2], "one page serves all stops");
}

#[test]
fn each_call_that_writes_returns_the_sum() {
    for call in ["os.write(1, data)", "os.writev(1, parts)"] {
        let (input, output) = std::io::pipe().unwrap();
        is_written_whole(call, &input, output.into());
        assert_eq!(rustix::pipe::fcntl_getpipe_size(&input).unwrap(), 1 << 16);
    }
    for call in [
        "socket.socket(fileno=1).send(data)",
        "socket.socket(fileno=1).sendmsg(parts)",
        "os.sendfile(1, file, 0, len(data))",
    ] {
        let (input, output) = UnixStream::pair().unwrap();
        is_written_whole(call, input, output.into());
    }
}

#[test]
fn a_signal_handler_still_ends_the_write() {
    for is_stopped in [true, false] {
        let (mut input, output) = std::io::pipe().unwrap();
        let writer = Writer::start("os.write(1, data)", output.into());
        input.read_exact(&mut [0]).unwrap();
        writer.pause().end().unwrap();
        writer.until_blocked();
        let pause = is_stopped.then(|| writer.pause());
        kill_process(Pid::from_child(&writer.0), Signal::USR1).unwrap();
        drop(pause);
        assert_eq!(writer.result(), "65536");
    }
}

#[test]
fn a_handler_or_a_shutdown_ends_the_write_to_a_socket() {
    for is_signalled in [true, false] {
        let (mut input, output) = UnixStream::pair().unwrap();
        let writer = Writer::start("os.writev(1, parts)", output.into());
        input.read_exact(&mut [0]).unwrap();
        writer.pause().end().unwrap();
        writer.until_blocked();
        match is_signalled {
            true => kill_process(Pid::from_child(&writer.0), Signal::USR1).unwrap(),
            false => input.shutdown(Shutdown::Read).unwrap(),
        }
        let result = writer.result();
        assert_eq!(result, (1 + input.read_to_end(&mut Vec::new()).unwrap()).to_string());
    }
}

#[test]
fn a_handler_ends_the_wait_for_a_whole_message() {
    let (mut ours, its) = UnixStream::pair().unwrap();
    ours.write_all(b"part").unwrap();
    let reader = Writer::start("socket.socket(fileno=1).recv(9, socket.MSG_WAITALL)", its.into());
    while !matches!(reader.dir().call(), Some((nr::RECVFROM, _))) {
        std::thread::yield_now();
    }
    reader.pause().end().unwrap();
    reader.until_blocked();
    kill_process(Pid::from_child(&reader.0), Signal::USR1).unwrap();
    assert_eq!(reader.result(), "b'part'");
}

#[test]
fn recvmsg_gets_its_whole_message_and_loses_no_descriptor() {
    for (control_bytes, descriptors, expected) in [
        (0, 0, "[(9, 0, 0), (0, 0, 0)] b'firstmore'"),
        (99, 0, "[(9, 0, 0), (0, 0, 0)] b'firstmore'"),
        (0, 1, "[(9, 0, 8), (0, 0, 0)] b'firstmore'"),
        // The continuation has peeked at the last two bytes.
        (99, 1, "[(7, 0, 0), (2, 1, 0)] b'rerstmore'"),
    ] {
        let (mut ours, its) = UnixStream::pair().unwrap();
        let call = format!(
            "(lambda s, to: '%s %s' % ([(n, len(fds), flags) for n, fds, flags, _ in \
             (s.recvmsg_into([to[:3], to[3:6], to[6:]], {control_bytes}, socket.MSG_WAITALL) for _ in 'ab')], bytes(to)))\
             (socket.socket(fileno=1), memoryview(bytearray(b'.' * 9)))"
        );
        let reader = Writer::start(&call, its.try_clone().unwrap().into());
        for part in ["fi", "rst", "mo"] {
            ours.write_all(part.as_bytes()).unwrap();
            while rustix::io::ioctl_fionread(&its).unwrap() > 0 {
                assert!(!reader.dir().is_ending(), "the calls have returned early");
                std::thread::yield_now();
            }
            reader.pause().end().unwrap();
        }
        dunlin_sys::socket::unix::send(ours.as_fd(), b"re", &[its.as_fd()][..descriptors], None).unwrap();
        ours.shutdown(Shutdown::Write).unwrap();
        assert_eq!(reader.result(), expected);
    }
}
