//! Every parser of bytes that come from another node, from a user of this one, or from the network.
//!
//! A target may not panic, whatever it is given. What it can parse it also writes and parses again, with the same result.
//! `scripts/fuzz` runs one of them under a fuzzer. `crates/node/tests/parsers.rs` runs all with a few inputs.

mod checkpoints;
mod machines;
mod messages;
mod segments;

use dunlin_cluster::page_map::PageMap;
use dunlin_filesd::volumes::Stored;
use dunlin_network::datapath::park;
use dunlin_proto::form;
use dunlin_proto::ids::{ImageId, Slot};
use dunlin_proto::pages::{self, AwayImage, LayerImage, MapImage, RegionImage};
use dunlin_sys::stat_shim::sites::CallSites;
use dunlin_sys::stat_shim::stubs::Stubs;
use dunlin_transport::{Endpoint, Identity};
use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// A parser with its surroundings.
pub struct Target {
    pub name: &'static str,
    /// Parses the input, and checks the result.
    pub run: fn(&[u8]),
    /// What that may allocate, in MiB, besides 256 bytes for each byte of the input.
    #[allow(dead_code, reason = "only the fuzzer limits memory")]
    pub mebibytes: usize,
    /// Inputs that can be parsed.
    pub examples: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: [Target; 12] = [
    Target {
        name: "messages",
        run: messages::run,
        mebibytes: 8,
        examples: messages::examples,
    },
    Target {
        name: "pages",
        run: page_protocol,
        mebibytes: 8,
        examples: page_protocol_examples,
    },
    Target {
        name: "page-maps",
        run: page_maps,
        mebibytes: 256,
        examples: page_map_examples,
    },
    Target {
        name: "beats",
        run: machines::leases,
        mebibytes: 8,
        examples: machines::lease_examples,
    },
    Target {
        name: "votes",
        run: machines::votes,
        mebibytes: 8,
        examples: machines::vote_examples,
    },
    Target {
        name: "moves",
        run: machines::moves,
        mebibytes: 8,
        examples: machines::move_examples,
    },
    Target {
        name: "segments",
        run: segments::run,
        mebibytes: 8,
        examples: segments::examples,
    },
    Target {
        name: "packets",
        run: |frame| assert!(park::parse(frame).is_none() || frame.len() > 14),
        mebibytes: 8,
        examples: packet_examples,
    },
    Target {
        name: "greetings",
        run: greetings,
        mebibytes: 8,
        examples: greeting_examples,
    },
    Target {
        name: "code",
        run: stat_calls,
        mebibytes: 8,
        examples: || vec![b"\xb8\x04\0\0\0\x0f\x05\xc3\x48\x89\xf8\x0f\x05\xc3\xcc\xcc".into()],
    },
    Target {
        name: "checkpoints",
        run: checkpoints::run,
        mebibytes: 8,
        examples: checkpoints::examples,
    },
    Target {
        name: "volume-states",
        run: volume_state,
        mebibytes: 8,
        examples: || vec![b"1  77 whole  15\n".into(), b"2 4d ready f 1 2 c0ffee".into()],
    },
];

/// The line on the directory of a volume, which may come from any disk or backup.
fn volume_state(line: &[u8]) {
    if let Some((id, stored)) = Stored::parse(&String::from_utf8_lossy(line)) {
        assert_eq!(Stored::parse(&stored.line(id)), Some((id, stored)));
    }
}

/// The machine code of a user's program.
fn stat_calls(code: &[u8]) {
    let mut sites = CallSites::default();
    sites.search(code, 0, 0..code.len(), &mut 64);
    let stubs = Stubs::new(&Vec::from_iter(sites.detours.iter().map(|it| (0, it))), 1 << 30, 0);
    for (at, bytes) in stubs.patches {
        assert!(at as usize + bytes.len() <= code.len());
    }
}

/// The messages of the page protocol have fixed lengths. The first byte of the input chooses one.
fn page_protocol(input: &[u8]) {
    match input.split_first() {
        Some((0, rest)) => {
            if let Some(Ok(hello)) = rest.first_chunk().map(pages::Hello::decode) {
                assert_eq!(pages::Hello::decode(&hello.encode()), Ok(hello));
            }
        }
        Some((1, rest)) => {
            if let Some(Ok(welcome)) = rest.first_chunk().map(pages::Welcome::decode) {
                assert_eq!(pages::Welcome::decode(&welcome.encode()), Ok(welcome));
            }
        }
        Some((2, rest)) => {
            if let Some(Ok(request)) = rest.first_chunk().map(pages::Request::decode) {
                assert_eq!(pages::Request::decode(&request.encode()), Ok(request));
            }
        }
        Some((3, rest)) => {
            if let Some(Ok(reply)) = rest.first_chunk().map(pages::ReplyHeader::decode) {
                assert!(reply.payload_bytes() <= pages::MAX_PAYLOAD_BYTES);
                assert_eq!(pages::ReplyHeader::decode(&reply.encode()), Ok(reply));
            }
        }
        _ => {}
    }
}

fn page_protocol_examples() -> Vec<Vec<u8>> {
    let numbered = |number: u8, message: &[u8]| [&[number], message].concat();
    let hello = pages::Hello {
        image: IMAGE,
        client: pages::ClientId(1),
        lane: pages::Lane::Bulk,
        takes_lz4: true,
    };
    let (tag, start) = (1, 4096);
    let requests = [
        pages::Request::Pages { tag, start, want: 5 },
        pages::Request::Scan { tag, start, pages: 9 },
        pages::Request::Release { tag },
    ];
    let scan = pages::ReplyHeader::Scan {
        tag,
        scanned_to: start,
        ranges: 2,
        last: true,
    };
    let compressed = pages::ReplyHeader::Compressed {
        tag,
        start,
        present: 5,
        bytes: 99,
    };
    let replies = [compressed, compressed.plain(), scan];
    let mut examples = vec![
        numbered(0, &hello.encode()),
        numbered(1, &pages::Welcome::UnknownImage.encode()),
    ];
    examples.extend(requests.iter().map(|request| numbered(2, &request.encode())));
    examples.extend(replies.iter().map(|reply| numbered(3, &reply.encode())));
    examples
}

const IMAGE: ImageId = ImageId {
    holder: Slot(1),
    nonce: 1,
};

/// The page map of a process that comes with pages elsewhere. All of its pages are fetched.
fn page_maps(input: &[u8]) {
    let Ok(image) = form::decode::<MapImage>(input) else {
        return;
    };
    let Ok(mut map) = PageMap::from_image(&image) else {
        return;
    };
    let written = map.to_image();
    let again = PageMap::from_image(&written).expect("what was written can be read");
    assert_eq!(again.to_image(), written);
    let mut left = map.pages_away();
    for _ in 0..100 {
        let Some(want) = map.next(|_| true) else { break };
        map.set_asked(want, true);
        for target in map.targets(want) {
            map.settle(target.address, target.pages);
        }
        assert!(map.pages_away() < left, "a request for pages that are here");
        left = map.pages_away();
    }
}

fn page_map_examples() -> Vec<Vec<u8>> {
    let layer = |nonce, source, away| LayerImage {
        image: ImageId { nonce, ..IMAGE },
        source,
        away,
    };
    let region = |start, pages, layers| RegionImage { start, pages, layers };
    let map = MapImage {
        regions: vec![
            region(0x1000, 10, vec![layer(1, 0x1000, AwayImage::All)]),
            region(
                0x10_0000,
                20,
                vec![
                    layer(1, 0x10_0000, AwayImage::Runs(vec![(1, 3), (7, 2)])),
                    layer(2, 0x10_0000, AwayImage::Bits(vec![0x21, 0x04, 0])),
                ],
            ),
        ],
    };
    vec![messages::encode(&map)]
}

/// Ethernet frames: TCP over IPv4, and UDP over IPv6 in a fragment.
fn packet_examples() -> Vec<Vec<u8>> {
    let mut four = vec![0; 12];
    four.extend([
        8, 0, 0x45, 0, 0, 0, 0x12, 0x34, 0, 0, 64, 6, 0, 0, 192, 0, 2, 7, 10, 0, 0, 1,
    ]);
    four.extend([0x12, 0x67, 0, 80]);
    let mut six = vec![0; 12];
    six.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 20, 44, 64]);
    six.extend([0; 32]);
    six.extend([17, 0, 0, 1, 0, 0, 0, 9, 0x12, 0x67, 0, 53]);
    vec![four, six]
}

/// What a stranger sends to the port of a daemon, before he has proved anything.
fn greetings(input: &[u8]) {
    static HERE: OnceLock<(Endpoint, TcpListener)> = OnceLock::new();
    let (endpoint, listener) = HERE.get_or_init(|| {
        let path = std::env::temp_dir().join(format!("dunlin-fuzz-{}", std::process::id()));
        let identity = Identity::create(&path).expect("making a key");
        std::fs::remove_file(path).expect("removing it");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        (Endpoint::new(&identity, |_| false), listener)
    });
    let address = listener.local_addr().expect("it is bound");
    let mut stranger = TcpStream::connect(address).expect("connecting");
    let (accepted, _) = listener.accept().expect("accepting");
    stranger.write_all(input).expect("the socket has room");
    stranger.shutdown(Shutdown::Write).expect("ending");
    let until = Instant::now() + Duration::from_secs(5);
    let error = endpoint.accept(accepted, until).expect_err("a stranger is let in");
    assert_ne!(
        error.kind(),
        std::io::ErrorKind::TimedOut,
        "it waits for what cannot come"
    );
}

/// The first message of a node with another key.
fn greeting_examples() -> Vec<Vec<u8>> {
    let path = std::env::temp_dir().join(format!("dunlin-greeting-{}", std::process::id()));
    let identity = Identity::create(&path).expect("making a key");
    std::fs::remove_file(path).expect("removing it");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let caller = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("connecting");
    let (mut heard, _) = listener.accept().expect("accepting");
    let until = Instant::now() + Duration::from_millis(100);
    // Nobody answers, so this fails when the time is up.
    assert!(Endpoint::new(&identity, |_| true).connect(caller, &[], until).is_err());
    let mut hello = Vec::new();
    std::io::Read::read_to_end(&mut heard, &mut hello).expect("reading");
    vec![hello]
}
