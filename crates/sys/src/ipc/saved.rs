//! Copies semaphore sets and System V message queues from one IPC namespace to another. Nobody may use them meanwhile.
//!
//! Linux cannot set the times and the last PIDs of an object.

use super::operation::{MAX_TEXT_BYTES, MSG_COPY, TYPE_BYTES};
use super::{FIRST_CLUSTER_ID, NextId, ObjectKind, undo};
use crate::check;
use crate::rights::Rights;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::{fs, io};

/// The settings below /proc/sys that limit these objects and POSIX message queues.
const LIMITS: [&str; 7] = [
    "kernel/sem",
    "kernel/msgmax",
    "kernel/msgmnb",
    "kernel/msgmni",
    "fs/mqueue/msg_max",
    "fs/mqueue/msgsize_max",
    "fs/mqueue/queues_max",
];

/// The limits of an IPC namespace.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct IpcLimits(Vec<String>);

impl IpcLimits {
    /// Those of the calling thread.
    pub fn read() -> io::Result<IpcLimits> {
        let values = LIMITS
            .iter()
            .map(|name| fs::read_to_string(format!("/proc/sys/{name}")));
        values.collect::<io::Result<_>>().map(IpcLimits)
    }

    /// Sets them for the calling thread's namespace.
    pub fn set(&self) -> io::Result<()> {
        let mut all = LIMITS.iter().zip(&self.0);
        all.try_for_each(|(name, value)| fs::write(format!("/proc/sys/{name}"), value))
    }
}

/// The id of a semaphore set or of a message queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ObjectId {
    /// See semget(2).
    Semaphores(i32),
    /// See msgget(2).
    Queue(i32),
}

impl std::fmt::Display for ObjectId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ObjectId::Semaphores(id) => write!(f, "System V semaphore set {id}"),
            ObjectId::Queue(id) => write!(f, "System V message queue {id}"),
        }
    }
}

/// An object as data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedObject {
    id: i32,
    key: i32,
    /// A user and a group.
    creator: (u32, u32),
    owner: (u32, u32),
    mode: u16,
    content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    /// `is_used` tells that `sem_otime` is set. Programs take that to mean that the set is initialized.
    Semaphores { values: ByteBuf, is_used: bool },
    /// Each message begins with its type. `capacity` is `msg_qbytes`.
    Queue { messages: Vec<ByteBuf>, capacity: u64 },
}

impl ObjectId {
    /// The objects with cluster ids.
    pub fn all() -> io::Result<Vec<ObjectId>> {
        let ids = |kind: ObjectKind| {
            let id = |line: &str| line.split_ascii_whitespace().nth(1)?.parse::<i32>().ok();
            let ids = Vec::from_iter(kind.kernel_list()?.lines().filter_map(id));
            io::Result::Ok(ids.into_iter().filter(|id| *id >= FIRST_CLUSTER_ID as i32))
        };
        let sets = ids(ObjectKind::Semaphores)?.map(ObjectId::Semaphores);
        Ok(sets.chain(ids(ObjectKind::Queue)?.map(ObjectId::Queue)).collect())
    }

    /// Whether one of these users has made it or owns it.
    pub fn belongs_to(self, users: &[u32]) -> io::Result<bool> {
        let rights = self.rights()?;
        Ok(users.contains(&rights.uid) || users.contains(&rights.cuid))
    }

    fn rights(self) -> io::Result<libc::ipc_perm> {
        Ok(match self {
            ObjectId::Semaphores(id) => control_set(id, libc::IPC_STAT, None)?.sem_perm,
            ObjectId::Queue(id) => control_queue(id, libc::IPC_STAT, None)?.msg_perm,
        })
    }

    /// IPC_RMID.
    pub fn remove(self) -> io::Result<()> {
        match self {
            ObjectId::Semaphores(id) => control_set(id, libc::IPC_RMID, None).map(drop),
            ObjectId::Queue(id) => control_queue(id, libc::IPC_RMID, None).map(drop),
        }
    }

    /// Reads the object, and leaves it as it is.
    pub fn save(self) -> io::Result<SavedObject> {
        let (id, rights, content) = match self {
            ObjectId::Semaphores(id) => {
                let about = control_set(id, libc::IPC_STAT, None)?;
                let (values, is_used) = (undo::all_values(id, None)?.into(), about.sem_otime != 0);
                (id, about.sem_perm, Content::Semaphores { values, is_used })
            }
            ObjectId::Queue(id) => {
                let about = control_queue(id, libc::IPC_STAT, None)?;
                let (messages, capacity) = (copy_messages(id, &about)?, about.msg_qbytes);
                (id, about.msg_perm, Content::Queue { messages, capacity })
            }
        };
        Ok(SavedObject {
            id,
            key: rights.__key,
            creator: (rights.cuid, rights.cgid),
            owner: (rights.uid, rights.gid),
            mode: rights.mode,
            content,
        })
    }
}

/// What an IPC namespace has in the place of a saved object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// That object.
    Same,
    /// Another one, with its key or its index.
    Taken(ObjectId),
    /// Nothing.
    Absent,
}

impl SavedObject {
    /// Its id.
    pub fn id(&self) -> ObjectId {
        match self.content {
            Content::Semaphores { .. } => ObjectId::Semaphores(self.id),
            Content::Queue { .. } => ObjectId::Queue(self.id),
        }
    }

    /// Looks in the calling thread's IPC namespace.
    pub fn presence(&self) -> io::Result<Presence> {
        for other in ObjectId::all()? {
            let (ObjectId::Semaphores(id) | ObjectId::Queue(id)) = other;
            let is_of_kind = std::mem::discriminant(&other) == std::mem::discriminant(&self.id());
            let Some(rights) = is_of_kind.then(|| other.rights().ok()).flatten() else {
                continue;
            };
            if (id, rights.__key, rights.cuid) == (self.id, self.key, self.creator.0) {
                return Ok(Presence::Same);
            }
            let has_key = self.key != libc::IPC_PRIVATE && rights.__key == self.key;
            if has_key || id as u32 % super::INDEXES == self.id as u32 % super::INDEXES {
                return Ok(Presence::Taken(other));
            }
        }
        Ok(Presence::Absent)
    }

    /// Changes a set as the end of a process with these adjustments does. `None` if that would take a value out of its range.
    pub fn undo(&mut self, adjustments: &[(u16, i16)]) -> Option<()> {
        let Content::Semaphores { values, .. } = &mut self.content else {
            return None;
        };
        for (number, by) in adjustments {
            let value = values.as_chunks_mut::<2>().0.get_mut(usize::from(*number))?;
            *value = i16::from_le_bytes(*value)
                .checked_add(*by)
                .filter(|it| *it >= 0)?
                .to_le_bytes();
        }
        Some(())
    }

    /// Makes the object with its id. The calling thread keeps the creator's user ID, so it must end afterwards.
    /// An error can leave a part of the object.
    pub fn restore(&self) -> io::Result<()> {
        const NEW: i32 = libc::IPC_CREAT | libc::IPC_EXCL;
        let id = self.id;
        let give = |rights: &mut libc::ipc_perm| ((rights.uid, rights.gid), rights.mode) = (self.owner, self.mode);
        match &self.content {
            Content::Semaphores { values, is_used } => {
                // SAFETY: a call on plain integers.
                let get = || unsafe { libc::semget(self.key, values.len() as i32 / 2, NEW) };
                self.create(ObjectKind::Semaphores, get)?;
                undo::all_values(id, Some(values))?;
                if *is_used {
                    undo::touch(id)?;
                }
                let mut about = control_set(id, libc::IPC_STAT, None)?;
                give(&mut about.sem_perm);
                control_set(id, libc::IPC_SET, Some(about)).map(drop)
            }
            Content::Queue { messages, capacity } => {
                // SAFETY: a call on plain integers.
                self.create(ObjectKind::Queue, || unsafe { libc::msgget(self.key, NEW) })?;
                let mut about = control_queue(id, libc::IPC_STAT, None)?;
                give(&mut about.msg_perm);
                // The capacity may have been lowered below the content. It limits the number of messages, too.
                let bytes: usize = messages.iter().map(|it| it.len().saturating_sub(TYPE_BYTES)).sum();
                about.msg_qbytes = bytes.max(messages.len()) as u64;
                control_queue(id, libc::IPC_SET, Some(about))?;
                for message in messages {
                    let length = message
                        .len()
                        .checked_sub(TYPE_BYTES)
                        .ok_or(io::ErrorKind::InvalidData)?;
                    // SAFETY: the kernel reads the type and `length` bytes, which the message has.
                    check(unsafe { libc::msgsnd(id, message.as_ptr().cast(), length, libc::IPC_NOWAIT) }.into())?;
                }
                about.msg_qbytes = *capacity;
                control_queue(id, libc::IPC_SET, Some(about)).map(drop)
            }
        }
    }

    fn create(&self, kind: ObjectKind, get: impl FnOnce() -> i32) -> io::Result<()> {
        let _next = NextId::set(kind, self.id)?;
        let creator = Rights {
            user: self.creator.0,
            group: self.creator.1,
            groups: Vec::new(),
            capabilities: u64::MAX,
        };
        creator.assume()?;
        match check(get().into())? == i64::from(self.id) {
            true => Ok(()),
            false => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }
}

fn copy_messages(id: i32, about: &libc::msqid_ds) -> io::Result<Vec<ByteBuf>> {
    const FLAGS: i32 = MSG_COPY as i32 | libc::IPC_NOWAIT;
    let room = MAX_TEXT_BYTES.min(about.__msg_cbytes as usize);
    let mut buffer = vec![0u8; TYPE_BYTES + room];
    let copy = |index| {
        // SAFETY: the kernel uses the type and at most `room` bytes, which the buffer has.
        let length = check(unsafe { libc::msgrcv(id, buffer.as_mut_ptr().cast(), room, index, FLAGS) } as i64)?;
        Ok(ByteBuf::from(&buffer[..TYPE_BYTES + length as usize]))
    };
    (0..about.msg_qnum as i64).map(copy).collect()
}

/// Changes the mode of a semaphore set. Returns the old one.
pub fn change_mode(set: i32, change: impl FnOnce(u16) -> u16) -> io::Result<u16> {
    let mut about = control_set(set, libc::IPC_STAT, None)?;
    let old = about.sem_perm.mode;
    about.sem_perm.mode = change(old);
    control_set(set, libc::IPC_SET, Some(about)).map(|_| old)
}

/// IPC_STAT, IPC_SET or IPC_RMID.
fn control_set(id: i32, command: i32, about: Option<libc::semid_ds>) -> io::Result<libc::semid_ds> {
    // SAFETY: all fields are integers, so zeros are a value.
    let mut about = about.unwrap_or(unsafe { std::mem::zeroed() });
    // SAFETY: these commands use at most the structure, which lives across the call.
    check(unsafe { libc::syscall(libc::SYS_semctl, id, 0, command, &raw mut about) })?;
    Ok(about)
}

/// The same for a queue.
fn control_queue(id: i32, command: i32, about: Option<libc::msqid_ds>) -> io::Result<libc::msqid_ds> {
    // SAFETY: all fields are integers, so zeros are a value.
    let mut about = about.unwrap_or(unsafe { std::mem::zeroed() });
    // SAFETY: these commands use at most the structure, which lives across the call.
    check(unsafe { libc::msgctl(id, command, &raw mut about) }.into())?;
    Ok(about)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::{in_ipc, new_ipc};
    use std::os::fd::AsFd;

    #[test]
    fn a_restored_object_reads_the_same_twice() {
        let set = |values: &[u8], is_used| Content::Semaphores {
            values: ByteBuf::from(values),
            is_used,
        };
        let queue = |lengths: &[usize], capacity| Content::Queue {
            messages: lengths.iter().map(|it| vec![7; TYPE_BYTES + it].into()).collect(),
            capacity,
        };
        for content in [
            set(&[0, 0, 5, 0], false),
            set(&[0, 0], true),
            set(&[0xff, 0x7f], true),
            queue(&[], 100),
            queue(&[0, 0, 0], 16384),
            queue(&[8192, 0, 8191, 1], 10),
        ] {
            let saved = SavedObject {
                id: FIRST_CLUSTER_ID as i32 + 70_000,
                key: -5,
                creator: (7, 8),
                owner: (9, 10),
                mode: 0o040,
                content,
            };
            let namespace = new_ipc().unwrap();
            in_ipc(namespace.as_fd(), || saved.restore()).unwrap();
            for _ in 0..2 {
                assert_eq!(in_ipc(namespace.as_fd(), || ObjectId::all()?[0].save()).unwrap(), saved);
            }
        }
    }
}
