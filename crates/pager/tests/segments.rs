//! Processes on several nodes that use the same memory. Each node has its own memory, and their messages go over TCP.

use dunlin_pager::segments::{Faults, Journal, Outside, Segments, Window};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::puppet::{Hand, Puppet};
use dunlin_sys::segment::SegmentMemory;
use dunlin_sys::uffd::Uffd;
use dunlin_sys::{PAGE, PAGE_BYTES};
use dunlin_transport::Channel;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

const BASE: u64 = 0x1000_0000_0000;
const PAGES: u64 = 64;
const BYTES: u64 = PAGES * PAGE;
const SEGMENT: SegmentId = SegmentId {
    manager: Slot(1),
    nonce: 7,
};

/// The nodes of a test.
#[derive(Default)]
struct Nodes {
    engines: Mutex<BTreeMap<Slot, Weak<Segments>>>,
    connections: Mutex<Vec<TcpStream>>,
}

/// The connections of one node.
struct Network(Slot, Arc<Nodes>);

impl Outside for Network {
    fn connect(&self, to: Slot) -> io::Result<Channel> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let caller = TcpStream::connect(listener.local_addr()?)?;
        let (served, _) = listener.accept()?;
        for end in [&caller, &served] {
            end.set_nodelay(true)?;
            // A few pages fill the socket.
            rustix::net::sockopt::set_socket_send_buffer_size(end, 4 * PAGE_BYTES)?;
        }
        self.1.connections.lock().unwrap().push(caller.try_clone()?);
        let other = self.1.engines.lock().unwrap()[&to]
            .upgrade()
            .ok_or(io::ErrorKind::NotFound)?;
        let from = self.0;
        std::thread::spawn(move || other.serve(from, Channel::unencrypted(served)).unwrap());
        Ok(Channel::unencrypted(caller))
    }

    fn keep(&self, _: &str, _: SegmentId, _: &[Window], _: &Uffd) {}

    fn ended(&self, _: &str) {}

    fn pages_left(&self) {}
}

/// A process that has the segment mapped at [`BASE`], and its node.
struct Node {
    puppet: Puppet,
    segments: Arc<Segments>,
}

impl Node {
    fn start(slot: u16, nodes: &Arc<Nodes>, is_relaxed: bool) -> Node {
        let slot = Slot(slot);
        let segments = Segments::start(slot, Arc::new(Network(slot, nodes.clone()))).unwrap();
        nodes.engines.lock().unwrap().insert(slot, Arc::downgrade(&segments));
        let puppet = Puppet::new().unwrap();
        puppet.hand(0).map_shared(BASE, BYTES).unwrap();
        let link = format!("/proc/{}/map_files/{BASE:x}-{:x}", puppet.pid(), BASE + BYTES);
        let file = File::options().read(true).write(true).open(link).unwrap();
        if is_relaxed {
            dunlin_sys::shared::relax(&file).unwrap();
        }
        let memory = SegmentMemory::over(file, BYTES, SegmentMemory::pipe().unwrap()).unwrap();
        segments
            .add(
                SEGMENT,
                memory,
                Journal::begin(PAGES, SEGMENT.manager, slot == SEGMENT.manager).unwrap(),
            )
            .unwrap();
        let uffd = Uffd::from_fd(puppet.hand(0).userfaultfd().unwrap()).unwrap();
        let window = Window {
            start: BASE,
            bytes: BYTES,
            offset: 0,
            is_private: false,
        };
        Faults::negotiate(&uffd).unwrap();
        Faults::Holes.register(&uffd, &window).unwrap();
        segments.attach(SEGMENT, uffd, vec![window], String::new()).unwrap();
        Node { puppet, segments }
    }

    fn hand(&self) -> Hand<'_> {
        self.puppet.hand(0)
    }
}

fn nodes(count: u16) -> Vec<Node> {
    let nodes = Arc::default();
    (1..=count).map(|slot| Node::start(slot, &nodes, false)).collect()
}

#[test]
fn what_one_node_writes_the_others_read() {
    let nodes = nodes(3);
    nodes[0].hand().fill(BASE, BYTES, 5, 0).unwrap();
    for round in 0..10u64 {
        for (index, node) in nodes.iter().enumerate() {
            let seed = 100 * round + index as u64;
            let before = if seed == 0 { 5 } else { last(round, index) };
            assert_eq!(node.hand().verify(BASE, BYTES, before, 0).unwrap(), None);
            node.hand().fill(BASE, BYTES, seed, 0).unwrap();
        }
    }

    /// The seed that the node before has used.
    fn last(round: u64, index: usize) -> u64 {
        match index {
            0 => 100 * (round - 1) + 2,
            _ => 100 * round + index as u64 - 1,
        }
    }
}

#[test]
fn memory_that_nobody_has_touched_is_zero_everywhere() {
    let nodes = nodes(2);
    assert_eq!(nodes[1].hand().peek(BASE + 8).unwrap(), 0);
    assert_eq!(nodes[0].hand().peek(BASE + 8).unwrap(), 0);
    nodes[0].hand().poke(BASE + 8, 1).unwrap();
    assert_eq!(nodes[1].hand().peek(BASE + 8).unwrap(), 1);
}

#[test]
fn holes_stay_holes_when_all_pages_are_fetched() {
    let nodes = nodes(2);
    nodes[0].hand().poke(BASE, 7).unwrap();
    let (segments, deadline) = (&nodes[1].segments, Instant::now() + Duration::from_secs(60));
    segments.fetch(SEGMENT, segments.lacking(SEGMENT));
    while !segments.is_whole(SEGMENT) {
        assert!(Instant::now() < deadline, "the pages do not come");
        std::thread::yield_now();
    }
    assert_eq!(
        segments.with_memory(SEGMENT, |memory| [memory.has(0), memory.has(1)]),
        Some([true, false])
    );
    assert_eq!(
        [BASE, BASE + BYTES - 8].map(|at| nodes[1].hand().peek(at).unwrap()),
        [7, 0]
    );
}

#[test]
fn atomic_counters_are_exact_with_forked_processes_on_three_nodes() {
    const TIMES: u64 = 300_000;
    let nodes = nodes(3);
    for node in &nodes {
        node.hand().fork(1).unwrap();
    }
    let hands = || nodes.iter().flat_map(|node| [node.puppet.hand(0), node.puppet.hand(1)]);
    hands().for_each(|hand| hand.start_count(BASE + 16, TIMES).unwrap());
    for hand in hands() {
        hand.finish().unwrap();
    }
    for hand in hands() {
        assert_eq!(hand.peek(BASE + 16).unwrap(), 6 * TIMES);
    }
    assert!(nodes[0].segments.with_memory(SEGMENT, |memory| memory.has(0)).unwrap());
}

#[test]
fn atomics_across_the_border_of_two_pages_are_exact() {
    const TIMES: u64 = 2000;
    let nodes = nodes(2);
    let at = BASE + PAGE - 4;
    nodes
        .iter()
        .for_each(|node| node.hand().start_count(at, TIMES).unwrap());
    for node in &nodes {
        node.hand().finish().unwrap();
    }
    nodes[0].hand().start_count(at, 1).unwrap();
    assert_eq!(nodes[0].hand().finish().unwrap() as u64, 2 * TIMES + 1);
}

/// Both nodes send many pages at once, more than fit into their connections.
#[test]
fn nodes_that_swap_all_their_pages_do_not_wait_for_each_other() {
    let nodes = nodes(2);
    let half = BYTES / 2;
    for round in 0..50u64 {
        let (one, two) = (nodes[round as usize % 2].hand(), nodes[(round as usize + 1) % 2].hand());
        one.fill(BASE, half, round, 0).unwrap();
        two.fill(BASE + half, half, round, 0).unwrap();
        for node in &nodes {
            node.segments.fetch(SEGMENT, node.segments.lacking(SEGMENT));
        }
        assert_eq!(two.verify(BASE, half, round, 0).unwrap(), None);
        assert_eq!(one.verify(BASE + half, half, round, 0).unwrap(), None);
    }
}

#[test]
fn a_connection_that_ends_or_carries_nonsense_is_replaced() {
    let all = Arc::default();
    let nodes = [1, 2].map(|slot| Node::start(slot, &all, false));
    for round in 0..6 {
        nodes[0].hand().fill(BASE, BYTES, round, 0).unwrap();
        assert_eq!(nodes[1].hand().verify(BASE, BYTES, round, 0).unwrap(), None);
        let connections = std::mem::take(&mut *all.connections.lock().unwrap());
        assert!(!connections.is_empty(), "the old connection is still used");
        for mut connection in connections {
            // The other end may have closed it already.
            let _ = match round % 2 {
                0 => connection.shutdown(Shutdown::Both),
                _ => connection.write_all(&[0xff; 8]),
            };
        }
    }
}

#[test]
fn two_nodes_write_a_relaxed_page_at_once() {
    let all = Arc::default();
    let nodes = [1, 2].map(|slot| Node::start(slot, &all, true));
    let has_page = |node: &Node| node.segments.with_memory(SEGMENT, |memory| memory.has(0)).unwrap();
    let mut at_once = 0;
    for round in 1..=200 {
        // Reading other pages takes the time for which a node makes no twins after a release.
        nodes[0].hand().fill(BASE + BYTES / 2, BYTES / 8, round, 0).unwrap();
        nodes[1].hand().verify(BASE + BYTES / 2, BYTES / 8, round, 0).unwrap();
        nodes[0].hand().poke(BASE, round).unwrap();
        nodes[1].hand().poke(BASE + 8, round).unwrap();
        at_once += usize::from(nodes.iter().all(has_page));
        for node in &nodes {
            assert!(node.segments.release(Instant::now() + Duration::from_secs(60)));
        }
        for node in &nodes {
            assert_eq!([BASE, BASE + 8].map(|at| node.hand().peek(at).unwrap()), [round; 2]);
        }
    }
    assert!(at_once > 0, "each write has taken the page from the other node");
}
