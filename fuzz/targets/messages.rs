//! Messages: the first byte of the input chooses the type.

use dunlin_checkpoint::digest::Digest;
use dunlin_cluster::lease::Beat;
use dunlin_cluster::views::ViewMsg;
use dunlin_files::wire::{Changes, FileAnswer, FileRequest, Greeting};
use dunlin_filesd::volumes::steps::{CopyStep, Receipt};
use dunlin_ipc::queues::messages as queues;
use dunlin_ipc::requests as ipc;
use dunlin_nest::deputy::messages::{RemoteCall, RemoteOperation};
use dunlin_process::descriptors::socket::FrozenSocket;
use dunlin_process::image::{Essence, Lineage, Plan};
use dunlin_proto::control::{Reply, Request, RunInput, RunSpec};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, JoinReply, JoinRequest, Members, NodeKey, Secret, Token};
use dunlin_proto::pages::MapImage;
use dunlin_proto::peer::{Hello, Welcome};
use dunlin_proto::relocation::MoveMsg;
use dunlin_proto::{OLDEST_PROTOCOL, PROTOCOL, form, frame};
use dunlin_relays::messages as relays;
use dunlin_sys::ipc::operation::Operation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_reflection::{Samples, Tracer, TracerConfig};

/// A type of message: its parser, and what makes examples of it.
type Message = (fn(&[u8]), fn() -> Vec<Vec<u8>>);

const MESSAGES: [Message; 43] = [
    (parse::<Hello>, examples_of::<Hello>),
    (parse::<Welcome>, examples_of::<Welcome>),
    (parse::<JoinRequest>, || vec![encode(&join_request())]),
    (parse::<JoinReply>, || vec![encode(&join_reply())]),
    (parse::<MoveMsg>, examples_of::<MoveMsg>),
    (parse::<ViewMsg>, || vec![encode(&ViewMsg::Decided(members()))]),
    (parse::<Beat>, examples_of::<Beat>),
    (parse::<Request>, examples_of::<Request>),
    (parse::<RunSpec>, examples_of::<RunSpec>),
    (parse::<RunInput>, examples_of::<RunInput>),
    (parse::<Reply>, examples_of::<Reply>),
    (parse::<MapImage>, examples_of::<MapImage>),
    (plan, examples_of::<Plan>),
    (
        parse::<(Essence, Lineage, Digest)>,
        examples_of::<(Essence, Lineage, Digest)>,
    ),
    (parse::<FrozenSocket>, examples_of::<FrozenSocket>),
    (token, || vec![token_text().into_bytes()]),
    (request::<ipc::MakeCall>().0, remote_calls),
    request::<ipc::AwaitCalls>(),
    request::<ipc::CheckClients>(),
    request::<ipc::FindKey>(),
    request::<ipc::TakeObjects>(),
    request::<ipc::FindQueue>(),
    request::<ipc::ListObjects>(),
    request::<ipc::CountAttachments>(),
    request::<queues::ReadQueue>(),
    request::<queues::WatchQueues>(),
    request::<queues::ListStandIns>(),
    request::<relays::OpenRelay>(),
    request::<relays::CloseRelay>(),
    request::<relays::WakeRelay>(),
    request::<relays::Exchange>(),
    request::<relays::FetchDescriptor>(),
    (parse::<Greeting>, examples_of::<Greeting>),
    (parse::<FileRequest>, examples_of::<FileRequest>),
    (parse::<FileAnswer>, examples_of::<FileAnswer>),
    (parse::<CopyStep>, examples_of::<CopyStep>),
    (parse::<Receipt>, examples_of::<Receipt>),
    (parse::<Changes>, examples_of::<Changes>),
    request::<dunlin_shm::ProbeShm>(),
    request::<dunlin_shm::ListShm>(),
    request::<dunlin_shm::ChangeShm>(),
    request::<dunlin_shm::GrowSegment>(),
    request::<dunlin_shm::SetExtent>(),
];

/// A request between daemons, and its reply.
const fn request<R: dunlin_peers::Request + 'static>() -> Message {
    (
        |bytes| {
            parse::<R>(bytes);
            parse::<R::Reply>(bytes);
        },
        || [examples_of::<R>(), examples_of::<R::Reply>()].concat(),
    )
}

pub fn run(input: &[u8]) {
    if let Some((first, rest)) = input.split_first()
        && let Some((parse, _)) = MESSAGES.get(usize::from(*first))
    {
        parse(rest);
    }
}

pub fn examples() -> Vec<Vec<u8>> {
    let all = MESSAGES.iter().enumerate();
    all.flat_map(|(number, (_, examples))| {
        let numbered = move |example: Vec<u8>| [&[number as u8][..], &example].concat();
        examples().into_iter().map(numbered)
    })
    .collect()
}

/// Parses a value. If that succeeds, its encoded form means the same, also in a frame.
fn parse<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    let Ok(value) = form::decode::<T>(bytes) else { return };
    let framed = frame::encode(&value).expect("what was read can be written");
    let mut stream = framed.as_slice();
    let again: T = frame::read(&mut stream).expect("what was written can be read");
    assert!(stream.is_empty(), "{} bytes are left", stream.len());
    assert_eq!(encode(&again), framed[4..], "it has another meaning");
}

/// What a destination checks of the plan before it uses any of it must not fail either.
fn plan(bytes: &[u8]) {
    parse::<Plan>(bytes);
    if let Ok(plan) = form::decode::<Plan>(bytes) {
        let _ = plan.image.space.unsound();
    }
}

fn token(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes)
        && let Ok(token) = text.parse::<Token>()
    {
        assert_eq!(token.to_string(), text.to_lowercase());
    }
}

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    form::encode(value).expect("it can be encoded")
}

/// Values of a type, one for each of its variants, with zeros in them.
pub fn examples_of<T: Serialize + DeserializeOwned + 'static>() -> Vec<Vec<u8>> {
    let samples = Samples::new();
    let traced = Tracer::new(TracerConfig::default()).trace_type::<T>(&samples);
    let (_, values) = traced.unwrap_or_else(|error| panic!("{}: {error}", std::any::type_name::<T>()));
    values.iter().map(encode).collect()
}

/// The tracer cannot make these, because a variant of their operation has no tag.
fn remote_calls() -> Vec<Vec<u8>> {
    fn all<T: Serialize + DeserializeOwned + 'static>() -> Vec<T> {
        examples_of::<T>()
            .iter()
            .map(|bytes| form::decode(bytes).expect("an example"))
            .collect()
    }
    const SYS_SEMOP: i64 = 65;
    let system_v = Operation::new(SYS_SEMOP, [1, 0, 1, 0, 0, 0]).map(RemoteOperation::SystemV);
    let operations = all()
        .into_iter()
        .map(|operation| RemoteOperation::Queue(1, operation))
        .chain(system_v);
    let calls = operations.map(|operation| {
        let (ticket, pid, rights, caller) = all().remove(0);
        let call = RemoteCall {
            ticket,
            pid,
            rights,
            operation,
            caller,
        };
        encode(&ipc::MakeCall {
            maker: Some(Slot(1)),
            call,
        })
    });
    calls
        .chain(examples_of::<<ipc::MakeCall as dunlin_peers::Request>::Reply>())
        .collect()
}

/// A cluster of five nodes that need leases.
pub fn members() -> Members {
    let node = |slot: u16| ClusterNode {
        name: format!("n{slot}"),
        slot: Slot(slot),
        address: format!("10.0.0.{slot}:7117").parse().expect("an address"),
        key: NodeKey([slot as u8; 32]),
        next_key: None,
        is_away: false,
        entered: 1,
        protocol: 0,
    };
    Members {
        witnesses: Vec::new(),
        number: 1,
        leased_since: 1,
        secret: Secret([7; 16]),
        nodes: (1..=5).map(node).collect(),
        register: Default::default(),
    }
}

fn join_request() -> JoinRequest {
    JoinRequest {
        is_witness: false,
        protocol: PROTOCOL,
        oldest: OLDEST_PROTOCOL,
        secret: Secret([1; 16]),
        name: "n6".into(),
        slot: Some(Slot(6)),
        address: "10.0.0.6:7117".parse().expect("an address"),
        cluster: Some("lab".into()),
        modulus: Some(64),
    }
}

fn join_reply() -> JoinReply {
    JoinReply::Joined {
        slot: Slot(6),
        members: members(),
        configuration: "modulus = 64\n".into(),
    }
}

fn token_text() -> String {
    let token = Token {
        key: NodeKey([9; 32]),
        secret: Secret([7; 16]),
    };
    token.to_string()
}
