use super::*;
use crate::socket::unix::send;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

fn listener() -> (UnixListener, SocketAddr) {
    let address = SocketAddr::from_abstract_name(crate::random().to_ne_bytes()).unwrap();
    (UnixListener::bind_addr(&address).unwrap(), address)
}

fn bytes_of(queue: &[Unread]) -> Vec<u8> {
    queue.iter().flat_map(|message| message.bytes.clone()).collect()
}

fn inode(socket: &UnixStream) -> u64 {
    rustix::fs::fstat(socket).unwrap().st_ino
}

#[test]
fn callers_are_read_and_go_on_waiting() {
    let (listener, address) = listener();
    let long = Vec::from_iter((0..25_000u32).flat_map(u32::to_ne_bytes));
    let mut open = UnixStream::connect_addr(&address).unwrap();
    open.write_all(&long).unwrap();
    let closed = UnixStream::connect_addr(&address).unwrap();
    let closed_mark = CallerMark::of(closed.as_fd()).unwrap();
    send(closed.as_fd(), b"last words", &[listener.as_fd()], None).unwrap();
    drop(closed);

    let waiting = callers(listener.as_fd()).unwrap();
    assert_eq!(waiting[0].socket, Some(inode(&open)));
    assert_eq!(waiting[1].process, std::process::id() as i32);
    assert!(closed_mark.fits(&waiting[1]) && !closed_mark.fits(&waiting[0]));
    let written = written_by(&waiting, listener.as_fd()).unwrap();
    assert_eq!(bytes_of(&written[0]), long);
    assert_eq!(bytes_of(&written[1]), b"last words");
    let table = crate::holders::table(std::process::id() as i32).unwrap();
    let sent = table.iter().find(|entry| entry.number == listener.as_raw_fd()).unwrap();
    assert_eq!(written[1][0].descriptions, [sent.description]);

    let mut received = vec![0; long.len()];
    listener.accept().unwrap().0.read_exact(&mut received).unwrap();
    assert_eq!(received, long);
    assert!(written_by(&waiting, listener.as_fd()).is_err());
}

#[test]
fn an_error_outlasts_the_reading_of_its_queue() {
    let (mut near, mut far) = UnixStream::pair().unwrap();
    far.write_all(b"read and unread").unwrap();
    near.read_exact(&mut [0; 9]).unwrap();
    near.write_all(b"never read").unwrap();
    drop(far);
    assert_eq!(bytes_of(&unread(near.as_fd()).unwrap()), b"unread");
    let error = near.take_error().unwrap().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[test]
fn a_socket_is_found_behind_another_that_is_in_flight() {
    let [outer, middle, inner] = [(); 3].map(|()| UnixStream::pair().unwrap());
    send(middle.0.as_fd(), b"x", &[inner.1.as_fd()], None).unwrap();
    send(outer.0.as_fd(), b"x", &[middle.1.as_fd()], None).unwrap();
    let found = sockets_in_flight(outer.1.as_fd()).unwrap();
    assert_eq!(found, BTreeSet::from([inode(&middle.1), inode(&inner.1)]));
}
