//! The semaphore sets and System V message queues of an IPC namespace that moves. They travel in the freeze.

use dunlin_sys::ipc::ObjectKind;
use dunlin_sys::ipc::saved::{ObjectId, SavedObject};
use dunlin_sys::namespace::in_ipc;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

const MAX_OBJECTS: usize = 128;
/// Semaphores and messages together.
const MAX_PARTS: u64 = 4096;
const MAX_BYTES: u64 = 256 << 10;
pub(crate) const TOO_MANY: &str =
    "it has more than 128 System V sets and queues, 4,096 semaphores and messages, or 256 KiB in those";

/// The objects of the calling thread's namespace. `None` if they are [too many](TOO_MANY).
pub(crate) fn list() -> io::Result<Option<Vec<ObjectId>>> {
    let numbers = |line: &str| {
        [1, 3, 4].map(|place| {
            line.split_whitespace()
                .nth(place)
                .and_then(|it| it.parse().ok())
                .unwrap_or(u64::from(u32::MAX))
        })
    };
    let (mut all, mut parts, mut bytes) = (Vec::new(), 0, 0);
    for [id, semaphores, _] in ObjectKind::Semaphores.kernel_list()?.lines().skip(1).map(numbers) {
        all.push(ObjectId::Semaphores(id as i32));
        parts += semaphores;
    }
    for [id, size, messages] in ObjectKind::Queue.kernel_list()?.lines().skip(1).map(numbers) {
        all.push(ObjectId::Queue(id as i32));
        (parts, bytes) = (parts + messages, bytes + size);
    }
    Ok((all.len() <= MAX_OBJECTS && parts <= MAX_PARTS && bytes <= MAX_BYTES).then_some(all))
}

/// Reads these objects of an IPC namespace.
pub fn save(namespace: &File, ids: &[ObjectId]) -> io::Result<Vec<SavedObject>> {
    in_ipc(namespace.as_fd(), || ids.iter().map(|id| id.save()).collect())
}

/// Makes them in another.
pub fn restore(namespace: &File, all: &[SavedObject]) -> io::Result<()> {
    all.iter().try_for_each(|it| in_ipc(namespace.as_fd(), || it.restore()))
}
