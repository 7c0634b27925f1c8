//! Typed requests between daemons: each request type names the type of its reply.
//!
//! The module that sends a request also defines and answers it. On the wire a request is its name and its encoded body.
//! A daemon that does not know the name, or cannot decode the body, answers [`Answer::Unknown`] and keeps the
//! connection.

use dunlin_cluster::relay::{Exchange, Exchanged};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// A request to another daemon.
pub trait Request: Serialize + DeserializeOwned {
    /// The name on the wire. It must never change.
    const NAME: &'static str;
    /// Whether it or its reply carries something that a program has said. That must not overtake its changes to files.
    const IS_OF_PROGRAMS: bool = false;
    /// The answer if the request was carried out.
    type Reply: Serialize + DeserializeOwned;
}

/// Makes a type a [`Request`]: `request!(GetNumber, "name on the wire", Reply)`.
#[macro_export]
macro_rules! request {
    ($request:ty, $name:literal, $reply:ty) => {
        impl $crate::Request for $request {
            const NAME: &'static str = $name;
            type Reply = $reply;
        }
    };
}

/// The reply to a request about a process that may have moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reached {
    /// The request was carried out.
    Done,
    /// The process is being moved. Ask the same node again soon.
    NotYet,
    /// The process is not on the called node. Ask its home where it is.
    NotHere,
}

/// A request as it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    name: String,
    #[serde(with = "dunlin_proto::bytes")]
    body: Vec<u8>,
}

/// The answer to a [`Call`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The encoded reply, of the type [`Request::Reply`].
    Reply(#[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// The request was not carried out.
    Failed(Failure),
    /// The called daemon does not know the request, or cannot decode it.
    Unknown,
}

impl Call {
    pub(crate) fn of<R: Request>(request: &R) -> std::io::Result<Call> {
        Ok(Call {
            name: R::NAME.into(),
            body: form::encode(request)?,
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

type Serve = Box<dyn Fn(Slot, &[u8]) -> Answer + Send + Sync>;

/// The requests that a daemon answers, by name.
#[derive(Default)]
pub struct RequestHandlers(BTreeMap<&'static str, (Serve, bool)>);

impl RequestHandlers {
    /// Answers requests of type `R` with `serve`. Only a weak reference to `part` is kept; after `part` is dropped,
    /// callers get a failure that says that the daemon is ending. Panics if `R` has a service already.
    pub fn add<R: Request, T: Send + Sync + 'static>(
        &mut self,
        part: &Arc<T>,
        serve: impl Fn(&Arc<T>, Slot, R) -> Result<R::Reply, Failure> + Send + Sync + 'static,
    ) {
        let part: Weak<T> = Arc::downgrade(part);
        let serve = move |from, body: &[u8]| {
            let Some(part) = part.upgrade() else {
                return Answer::Failed(Failure {
                    kind: FailureKind::Unreachable,
                    message: "the daemon is ending".into(),
                    hint: Some("ask again when it is back".into()),
                    is_passing: true,
                });
            };
            let Ok(request) = form::decode(body) else {
                return Answer::Unknown;
            };
            match serve(&part, from, request) {
                Ok(reply) => form::encode(&reply).map_or(Answer::Unknown, Answer::Reply),
                Err(failure) => Answer::Failed(failure),
            }
        };
        let before = self.0.insert(R::NAME, (Box::new(serve), R::IS_OF_PROGRAMS));
        assert!(before.is_none(), "two handlers for the request {:?}", R::NAME);
    }

    /// Carries out a request from the node `from`.
    pub fn answer(&self, from: Slot, call: &Call) -> Answer {
        self.0
            .get(call.name())
            .map_or(Answer::Unknown, |(serve, _)| serve(from, &call.body))
    }

    /// See [`Request::IS_OF_PROGRAMS`].
    pub(crate) fn is_of_programs(&self, call: &Call) -> bool {
        self.0.get(call.name()).is_some_and(|(_, is_it)| *is_it)
    }
}

// `cluster` has this type and cannot name the trait. The reply is `None` if the relay has ended.
impl Request for Exchange {
    const NAME: &'static str = "relay-exchange";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Option<Exchanged>;
}
