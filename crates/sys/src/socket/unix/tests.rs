use super::*;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::os::fd::AsFd;

fn pair(kind: SocketType) -> (OwnedFd, OwnedFd) {
    socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None).unwrap()
}

fn inode(fd: &OwnedFd) -> u64 {
    rustix::fs::fstat(fd).unwrap().st_ino
}

#[test]
fn reading_a_queue_leaves_it_as_it_was() {
    let (a, b) = pair(SocketType::STREAM);
    let file = OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
    assert!(queue(b.as_fd(), true).unwrap().is_empty());
    send(a.as_fd(), b"one", &[], None).unwrap();
    send(a.as_fd(), b"two", &[], None).unwrap();
    send(a.as_fd(), b"with", &[file.as_fd(), a.as_fd()], None).unwrap();
    send(a.as_fd(), &vec![7; 100_000], &[], None).unwrap();
    for _ in 0..2 {
        let all = queue(b.as_fd(), true).unwrap();
        let bytes: Vec<u8> = all.iter().flat_map(|w| w.bytes.clone()).collect();
        assert_eq!(bytes.len(), 10 + 100_000);
        assert!(bytes.starts_with(b"onetwowith\x07"));
        let with = all.iter().find(|w| !w.descriptors.is_empty()).unwrap();
        assert_eq!(with.bytes, b"with");
        let (start, first) = peek_stream(b.as_fd()).unwrap().unwrap();
        assert_eq!(
            (start, &*first.bytes, first.descriptors.len()),
            (6, &b"onetwowith"[..], 2)
        );
        assert_eq!(with.descriptors.len(), 2);
        assert_eq!(inode(&with.descriptors[1]), inode(&a));
    }
    let mut buffer = [0; 7];
    assert_eq!(rustix::io::read(&b, &mut buffer).unwrap(), 7);
    assert_eq!(&buffer, b"onetwow");
}

#[test]
fn messages_keep_their_lengths_and_senders() {
    for kind in [SocketType::DGRAM, SocketType::SEQPACKET] {
        let (a, b) = pair(kind);
        let me = Credentials {
            pid: std::process::id() as i32,
            uid: 1234,
            gid: 77,
        };
        send(a.as_fd(), b"plain", &[], None).unwrap();
        send(a.as_fd(), &vec![1; 90_000], &[], None).unwrap();
        send(a.as_fd(), b"signed", &[], Some(me)).unwrap();
        for _ in 0..2 {
            let all = queue(b.as_fd(), false).unwrap();
            assert_eq!(all.iter().map(|w| w.bytes.len()).collect::<Vec<_>>(), [5, 90_000, 6]);
            assert_eq!(all[0].credentials, None);
            assert_eq!(all[2].credentials, Some(me));
        }
    }
}

#[test]
fn relations_show_peers_shutdowns_and_waiting_connections() {
    let ask = diagnosis().unwrap();
    let (a, b) = pair(SocketType::STREAM);
    let of = |fd: &OwnedFd| relations(ask.as_fd(), inode(fd)).unwrap();
    assert_eq!((of(&a).peer, of(&a).state, of(&a).shutdown), (Some(inode(&b)), 1, 0));
    assert_eq!(of(&a).charged, 0);
    send(a.as_fd(), b"x", &[], None).unwrap();
    assert!(of(&a).charged > 0 && of(&b).charged == 0);
    assert_eq!(rustix::io::read(&b, &mut [0; 2]).unwrap(), 1);
    rustix::net::shutdown(&a, rustix::net::Shutdown::Write).unwrap();
    assert_eq!((of(&a).shutdown, of(&b).shutdown), (2, 1));
    drop(b);
    assert_eq!((of(&a).peer, of(&a).shutdown), (Some(0), 3));
    let listener =
        std::os::unix::net::UnixListener::bind(std::env::temp_dir().join(format!("dunlin-{}", std::process::id())));
    let listener = listener.unwrap();
    let address = listener.local_addr().unwrap();
    let clients = [0, 1].map(|_| OwnedFd::from(std::os::unix::net::UnixStream::connect_addr(&address).unwrap()));
    std::fs::remove_file(address.as_pathname().unwrap()).unwrap();
    let listener = OwnedFd::from(listener);
    let listening = of(&listener);
    assert_eq!(listening.state, 10);
    assert_eq!(listening.waiting, clients.each_ref().map(inode));
    assert!(listening.backlog >= 128);
    assert_eq!(
        relations(ask.as_fd(), 1).unwrap_err().raw_os_error(),
        Some(libc::ENOENT)
    );
}

#[test]
fn descriptors_stay_with_their_bytes_behind_many_others() {
    let (a, b) = pair(SocketType::STREAM);
    send(a.as_fd(), &vec![7; 100_000], &[], None).unwrap();
    send(a.as_fd(), b"with", &[a.as_fd()], None).unwrap();
    let all = queue(b.as_fd(), true).unwrap();
    assert_eq!(all.iter().map(|it| it.bytes.len()).sum::<usize>(), 100_004);
    assert_eq!(
        Vec::from_iter(all.iter().filter(|it| !it.descriptors.is_empty()).map(|it| &it.bytes)),
        [b"with"]
    );
}

#[test]
fn a_later_mapping_of_the_slots_shows_what_was_sent_and_received() {
    let file = rustix::fs::memfd_create("slots", rustix::fs::MemfdFlags::CLOEXEC)
        .unwrap()
        .into();
    let (mut earlier, (a, b)) = (slots::Slots::map(&file, 3).unwrap(), pair(SocketType::DGRAM));
    set_option(b.as_fd(), libc::SO_PASSCRED, 1).unwrap();
    let sender = Credentials {
        pid: 0,
        uid: 1234,
        gid: 77,
    };
    earlier
        .send((0, 7), (a.as_fd(), None), b"text", &[a.as_fd()], Some(sender))
        .unwrap();
    assert_eq!(
        earlier
            .receive((1, 8), (b.as_fd(), b"note"), false)
            .unwrap()
            .unwrap()
            .len(),
        1
    );
    assert!(earlier.receive((2, 9), (b.as_fd(), b""), false).unwrap().is_none());
    drop(earlier);
    let later = slots::Slots::map(&file, 3).unwrap();
    assert_eq!(
        [0, 1, 2].map(|slot| later.outcome(slot)),
        [Some((7, 4)), Some((8, 4)), None]
    );
    assert_eq!(later.note(1), b"note");
    let (bytes, descriptors, from) = later.message(1);
    assert_eq!((&*bytes, descriptors, from.unwrap().uid), (&b"text"[..], 1, 1234));
    assert_ne!(from.unwrap().pid, std::process::id() as i32);
}
