//! A test rig: puppets as source and destination, and a page server and a pager between them, over loopback TCP.

use dunlin_cluster::page_map::PageMap;
use dunlin_pager::server::{ImageStore, NewImage, NewKeeper, Owner};
use dunlin_pager::spaces::{Claims, Connections, NewSpace, Observer, Pager, SpaceHandle, Standby};
use dunlin_proto::ids::{ImageId, Slot};
use dunlin_proto::members::NodeKey;
use dunlin_proto::pages::{ClientId, Hello, Lane, WELCOME_BYTES, Welcome};
use dunlin_sys::puppet::Puppet;
use dunlin_sys::uffd::{Features, Uffd, Watch};
use dunlin_sys::vmcopy;
use dunlin_transport::{Channel, Endpoint, Identity};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub const PAGE: u64 = 4096;
/// The address of the puppets' memory. Nothing else is mapped near it.
pub const BASE: u64 = 0x3000_0000_0000;
/// A limit that no step of a test reaches, even on a busy machine.
pub const LONG: Duration = Duration::from_secs(60);

/// A page server with its images, and the network in front of it.
pub struct Holder {
    pub store: ImageStore,
    address: std::net::SocketAddr,
    streams: Arc<Mutex<Vec<TcpStream>>>,
    closing: Arc<AtomicBool>,
    /// Connections are refused while this is set.
    down: Arc<AtomicBool>,
    pub connects: Arc<AtomicUsize>,
    nonce: AtomicU64,
    slot: u16,
    /// Its clients' connections are encrypted.
    client: Option<(Endpoint, NodeKey)>,
}

impl Holder {
    pub fn new(slot: u16) -> Holder {
        Self::start(slot, None, false)
    }

    /// A holder that sleeps before every 16 KiB that it sends.
    pub fn slow(slot: u16, pause: Duration) -> Holder {
        let slow = Impaired { pause, bytes: u64::MAX };
        Self::start(slot, Some(slow), false)
    }

    /// A holder of which each connection carries this many bytes of answers. What follows is lost, and the connection
    /// stays open.
    pub fn stalling(slot: u16, bytes: u64) -> Holder {
        let stalling = Impaired {
            pause: Duration::ZERO,
            bytes,
        };
        Self::start(slot, Some(stalling), false)
    }

    /// A holder that is reached as between nodes, by encrypted connections.
    pub fn encrypted(slot: u16) -> Holder {
        Self::start(slot, None, true)
    }

    fn start(slot: u16, impaired: Option<Impaired>, encrypts: bool) -> Holder {
        let identities = [(); 2].map(|()| Identity::temporary().unwrap());
        let [server, client] = [0, 1].map(|at| encrypts.then(|| Endpoint::new(&identities[at], |_| true)));
        let client = client.map(|client| (client, identities[0].public()));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let store = ImageStore::new();
        let streams: Arc<Mutex<Vec<TcpStream>>> = Arc::default();
        let (store_there, streams_there) = (store.clone(), streams.clone());
        let closing = Arc::new(AtomicBool::new(false));
        let closing_there = closing.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.unwrap();
                if closing_there.load(Ordering::SeqCst) {
                    return;
                }
                streams_there.lock().unwrap().push(stream.try_clone().unwrap());
                let store = store_there.clone();
                let stream = match impaired {
                    None => stream,
                    Some(impaired) => behind_a_link(stream, impaired),
                };
                let server = server.clone();
                std::thread::spawn(move || {
                    let channel = match server {
                        None => Channel::unencrypted(stream),
                        Some(server) => server.accept(stream, Instant::now() + LONG).unwrap().0,
                    };
                    store.serve(channel)
                });
            }
        });
        Holder {
            store,
            address,
            streams,
            closing,
            down: Arc::default(),
            connects: Arc::default(),
            nonce: AtomicU64::new(1),
            slot,
            client,
        }
    }

    /// Serves a puppet's memory. The receiver gets the image's id when no client needs it any more.
    pub fn register(&self, puppet: &Puppet, regions: &[(u64, u64)]) -> (ImageId, Receiver<ImageId>) {
        let id = ImageId {
            holder: Slot(self.slot),
            nonce: self.nonce.fetch_add(1, Ordering::Relaxed),
        };
        let (send, receive) = channel();
        let keeper = NewKeeper {
            pid: puppet.pid(),
            may_pin: true,
        };
        self.store.register(NewImage {
            id,
            mem: vmcopy::open_mem(puppet.pid()).unwrap(),
            pagemap: vmcopy::open_pagemap(puppet.pid()).unwrap(),
            owner: Owner::Keeper(keeper, None),
            regions: regions.to_vec(),
            shared: Vec::new(),
            had_clients: false,
            on_unused: Box::new(move |id| send.send(id).unwrap()),
        });
        (id, receive)
    }

    /// Claims an image and ends the connection, as a client does whose daemon dies.
    pub fn claim(&self, image: ImageId, client: u64) {
        let mut stream = TcpStream::connect(self.address).unwrap();
        let hello = Hello {
            takes_lz4: false,
            image,
            client: ClientId(client),
            lane: Lane::Bulk,
        };
        stream.write_all(&hello.encode()).unwrap();
        let mut welcome = [0; WELCOME_BYTES];
        stream.read_exact(&mut welcome).unwrap();
        assert_eq!(Welcome::decode(&welcome).unwrap(), Welcome::Come);
    }

    /// Breaks every connection.
    pub fn cut(&self) {
        for stream in self.streams.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    pub fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::SeqCst);
        if down {
            self.cut();
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.closing.store(true, Ordering::SeqCst);
        self.set_down(true);
        // Wakes the listener, so that it sees `closing`.
        let _ = TcpStream::connect(self.address);
    }
}

/// What is wrong with a link.
#[derive(Clone, Copy)]
struct Impaired {
    /// The pause before every 16 KiB.
    pause: Duration,
    /// How many bytes a connection carries. The rest is lost.
    bytes: u64,
}

/// Returns a stream that is connected to `stream`. What is sent to it passes the impaired link.
fn behind_a_link(stream: TcpStream, impaired: Impaired) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (far, _) = listener.accept().unwrap();
    let carry = |mut from: TcpStream, mut to: TcpStream, Impaired { pause, bytes: mut left }| {
        std::thread::spawn(move || {
            let mut bytes = [0; 16 << 10];
            while let Ok(n @ 1..) = from.read(&mut bytes) {
                std::thread::sleep(pause);
                let n = left.min(n as u64) as usize;
                left -= n as u64;
                if to.write_all(&bytes[..n]).is_err() {
                    break;
                }
            }
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        })
    };
    let perfect = Impaired {
        pause: Duration::ZERO,
        bytes: u64::MAX,
    };
    carry(stream.try_clone().unwrap(), far.try_clone().unwrap(), perfect);
    carry(far, stream, impaired);
    near
}

/// Connects to a holder by a bulk connection that loses all answers.
pub fn connector_without_bulk(holder: &Holder) -> Arc<dyn Fn(ImageId) -> io::Result<Connections> + Send + Sync> {
    let (address, store) = (holder.address, holder.store.clone());
    Arc::new(move |_| {
        let (listener, store) = (TcpListener::bind("127.0.0.1:0")?, store.clone());
        let bulk = TcpStream::connect(listener.local_addr()?)?;
        let stalling = Impaired {
            pause: Duration::ZERO,
            bytes: WELCOME_BYTES as u64,
        };
        let served = behind_a_link(listener.accept()?.0, stalling);
        std::thread::spawn(move || store.serve(Channel::unencrypted(served)));
        Ok(Connections {
            faults: Channel::unencrypted(TcpStream::connect(address)?),
            bulk: Channel::unencrypted(bulk),
        })
    })
}

/// Connects to the holder whose slot is in the image's id.
pub fn connector(holders: &[&Holder]) -> Arc<dyn Fn(ImageId) -> io::Result<Connections> + Send + Sync> {
    let known: Vec<_> = holders
        .iter()
        .map(|h| (h.slot, h.address, h.down.clone(), h.connects.clone(), h.client.clone()))
        .collect();
    Arc::new(move |image| {
        let (_, address, down, connects, client) =
            known.iter().find(|k| k.0 == image.holder.0).expect("a known holder");
        connects.fetch_add(1, Ordering::Relaxed);
        if down.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let connect = || {
            let stream = TcpStream::connect(address)?;
            match client {
                None => Ok(Channel::unencrypted(stream)),
                Some((client, key)) => client.connect(stream, &[*key], Instant::now() + LONG),
            }
        };
        Ok(Connections {
            faults: connect()?,
            bulk: connect()?,
        })
    })
}

/// A puppet whose regions are filled with the pattern of `seed`. Each region starts with word 0.
pub fn filled(regions: &[(u64, u64)], seed: u64) -> Puppet {
    let puppet = Puppet::new().unwrap();
    let hand = puppet.hand(0);
    for &(start, pages) in regions {
        hand.map(start, pages * PAGE).unwrap();
        hand.fill(start, pages * PAGE, seed, 0).unwrap();
    }
    puppet
}

/// A puppet with these regions, empty and registered with a userfaultfd.
pub fn watched(regions: &[(u64, u64)]) -> (Puppet, Uffd) {
    let puppet = Puppet::new().unwrap();
    let uffd = watch(&puppet, regions, Features::CHANGES | Features::WP_ASYNC);
    (puppet, uffd)
}

pub fn watch(puppet: &Puppet, regions: &[(u64, u64)], features: Features) -> Uffd {
    let hand = puppet.hand(0);
    let uffd = Uffd::from_fd(hand.userfaultfd().unwrap()).unwrap();
    uffd.negotiate(features).unwrap();
    for &(start, pages) in regions {
        hand.map(start, pages * PAGE).unwrap();
        uffd.register(start, pages * PAGE, Watch::MISSING).unwrap();
    }
    uffd
}

/// A page map with these regions, all of them in one image.
pub fn map_of(regions: &[(u64, u64)], image: ImageId) -> PageMap {
    let mut map = PageMap::new();
    for &(start, pages) in regions {
        map.add_region(start, pages).unwrap();
        map.back_with(start, pages, image, start).unwrap();
    }
    map
}

/// An address space without an observer, claims or a journal.
pub fn new_space(puppet: Option<&Puppet>, uffd: Uffd, map: PageMap, holders: &[&Holder]) -> NewSpace {
    NewSpace {
        id: None,
        pid: puppet.map(Puppet::pid),
        uffd,
        map,
        connect: connector(holders),
        observer: Arc::new(()),
        claims: None,
        journal: None,
        ahead: None,
    }
}

pub fn adopt(pager: &Pager, puppet: &Puppet, uffd: Uffd, map: PageMap, holders: &[&Holder]) -> SpaceHandle {
    adopt_with(pager, puppet, uffd, map, holders, Arc::new(()), None)
}

/// Has a pager on standby serve only the page faults, until [`SpaceHandle::post_copy_from`].
pub fn adopt_undrained(standby: Standby, puppet: &Puppet, uffd: Uffd, map: PageMap, holder: &Holder) -> SpaceHandle {
    let new = new_space(Some(puppet), uffd, map, &[holder]);
    let adopted = standby.adopt(vec![new], std::time::Instant::now() + 10 * LONG);
    adopted.map_err(|(error, _)| error).unwrap().remove(0)
}

pub fn adopt_with(
    pager: &Pager,
    puppet: &Puppet,
    uffd: Uffd,
    map: PageMap,
    holders: &[&Holder],
    observer: Arc<dyn Observer>,
    claims: Option<Claims>,
) -> SpaceHandle {
    let new = NewSpace {
        observer,
        claims,
        ..new_space(Some(puppet), uffd, map, holders)
    };
    pager.adopt(new).map_err(|(e, _)| e).unwrap()
}
