//! The commands of semctl(2), msgctl(2) and shmctl(2) that list System V objects by index.

use super::ObjectKind;
use super::operation::Operation;
use crate::check;
use crate::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::io;
use std::mem::offset_of;

/// The control call of a kind.
pub(crate) struct Control {
    pub nr: i64,
    /// Which argument is the command. The next one is the pointer.
    pub command_at: usize,
    /// The command `*_STAT`. The next two are `*_INFO` and `*_STAT_ANY`.
    pub stat: i32,
    /// The name of the list in `/proc/sysvipc`.
    list: &'static str,
    status_bytes: usize,
}

impl ObjectKind {
    /// Every kind.
    pub const ALL: [ObjectKind; 3] = [ObjectKind::Semaphores, ObjectKind::Queue, ObjectKind::Memory];

    /// The name of its list in `/proc/sysvipc`.
    pub fn list(self) -> &'static str {
        self.control().list
    }

    /// The kernel's list for the calling thread's IPC namespace. It has the PIDs of the caller's namespace.
    pub fn kernel_list(self) -> io::Result<String> {
        std::fs::read_to_string(format!("/proc/sysvipc/{}", self.list()))
    }

    pub(crate) fn control(self) -> Control {
        let (nr, command_at, stat, list, status_bytes) = match self {
            ObjectKind::Semaphores => (libc::SYS_semctl, 2, 18, "sem", size_of::<libc::semid_ds>()),
            ObjectKind::Queue => (libc::SYS_msgctl, 1, 11, "msg", size_of::<libc::msqid_ds>()),
            ObjectKind::Memory => (libc::SYS_shmctl, 1, 13, "shm", size_of::<libc::shmid_ds>()),
        };
        Control {
            nr,
            command_at,
            stat,
            list,
            status_bytes,
        }
    }

    fn arguments(self, id: i32, command: i32, pointer: u64) -> [u64; 6] {
        let mut arguments = [id as u64, 0, 0, 0, 0, 0];
        arguments[self.control().command_at..][..2].copy_from_slice(&[command as u64, pointer]);
        arguments
    }
}

/// An object, with the structure that IPC_STAT writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedObject {
    /// Its id.
    pub id: i32,
    /// The structure.
    pub status: Vec<u8>,
    /// Its line in `/proc/sysvipc`.
    #[serde(default)]
    pub line: Option<String>,
}

/// The column of `shm_nattch` in the list of shared memory.
const ATTACHMENTS_COLUMN: usize = 6;

impl ListedObject {
    /// All objects of a kind in the calling thread's IPC namespace, or the one with the id `only`.
    ///
    /// The objects have the PIDs of the namespace below the caller's. The PID of a process that has ended is 0.
    pub fn all(kind: ObjectKind, only: Option<i32>) -> io::Result<Vec<ListedObject>> {
        use libc::{msqid_ds, shmid_ds};
        // The column of each PID, and its offset in the structure.
        let pids: &[(usize, usize)] = match kind {
            ObjectKind::Semaphores => &[],
            ObjectKind::Queue => &[
                (5, offset_of!(msqid_ds, msg_lspid)),
                (6, offset_of!(msqid_ds, msg_lrpid)),
            ],
            ObjectKind::Memory => &[(4, offset_of!(shmid_ds, shm_cpid)), (5, offset_of!(shmid_ds, shm_lpid))],
        };
        let read = |line: &str| {
            let number = |column| line.split_ascii_whitespace().nth(column)?.parse::<i32>().ok();
            let id = number(1).filter(|id| only.is_none_or(|only| only == *id))?;
            let returned = Operation::new(kind.control().nr, kind.arguments(id, libc::IPC_STAT, 0))?.execute();
            let mut status = (returned.value == 0).then_some(returned.output)?;
            let mut line = line.to_owned();
            for (column, offset) in pids {
                let pid = inner_pid(number(*column)?).unwrap_or(0);
                *status.get_mut(*offset..)?.first_chunk_mut()? = pid.to_le_bytes();
                line = with_column(&line, *column, &pid.to_string())?;
            }
            let line = Some(line);
            Some(ListedObject { id, status, line })
        };
        Ok(kind.kernel_list()?.lines().filter_map(read).collect())
    }

    /// Sets how often shared memory is attached.
    pub fn set_attachments(&mut self, count: u64) {
        set_attachments(&mut self.status, count);
        let count = count.to_string();
        let line = self.line.as_deref();
        self.line = line.and_then(|line| with_column(line, ATTACHMENTS_COLUMN, &count));
    }

    /// Whether the structure has the size of this kind's.
    pub fn is_of(&self, kind: ObjectKind) -> bool {
        self.status.len() == kind.control().status_bytes
    }

    fn field(&self, offset: usize) -> u64 {
        self.status
            .get(offset..)
            .and_then(<[u8]>::first_chunk)
            .map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

/// The PID of a process in the namespace below the caller's.
fn inner_pid(pid: i32) -> Option<i32> {
    ProcDir::process(pid).status().ok()?.ns_pids.get(1).copied()
}

/// A line of a list with another value in one column.
fn with_column(line: &str, column: usize, value: &str) -> Option<String> {
    let mut columns = Vec::from_iter(line.split_ascii_whitespace());
    *columns.get_mut(column)? = value;
    Some(columns.join(" "))
}

/// Sets `shm_nattch` in a `struct shmid_ds`.
pub fn set_attachments(status: &mut [u8], count: u64) {
    if let Some(field) = status
        .get_mut(offset_of!(libc::shmid_ds, shm_nattch)..)
        .and_then(<[u8]>::first_chunk_mut)
    {
        *field = count.to_le_bytes();
    }
}

/// What a listing call asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListCommand {
    /// IPC_INFO. The call returns the highest index.
    Limits,
    /// `*_INFO`. The call returns the highest index.
    Usage,
    /// `*_STAT` or `*_STAT_ANY` for this index. The call returns the id.
    Status(usize),
}

/// A listing call.
#[derive(Debug, Clone, Copy)]
pub struct ListQuery {
    /// Which objects it lists.
    pub kind: ObjectKind,
    /// What it asks for.
    pub command: ListCommand,
    /// Where it writes.
    pub address: u64,
}

impl ListQuery {
    /// `None` for other calls, and for `*_STAT` with a cluster id in place of an index.
    pub fn of(nr: i64, arguments: [u64; 6]) -> Option<ListQuery> {
        let kind = ObjectKind::ALL.into_iter().find(|kind| kind.control().nr == nr)?;
        let Control { command_at, stat, .. } = kind.control();
        let index = u32::try_from(arguments[0] as i32).ok()?;
        let command = match arguments[command_at] as i32 {
            libc::IPC_INFO => ListCommand::Limits,
            command if command == stat + 1 => ListCommand::Usage,
            _ if index >= super::FIRST_CLUSTER_ID => return None,
            command if command == stat || command == stat + 2 => ListCommand::Status(index as usize),
            _ => return None,
        };
        Some(ListQuery {
            kind,
            command,
            address: arguments[command_at + 1],
        })
    }

    /// What IPC_INFO or `*_INFO` writes. The counts are those of `objects`, and the rest is the local kernel's.
    pub fn summary(&self, objects: &[&ListedObject]) -> io::Result<Vec<u8>> {
        /// The sizes of `struct shminfo` and `struct shm_info`. The first is the largest of all.
        const SHM_BYTES: (usize, usize) = (72, 48);
        let (control, is_usage) = (self.kind.control(), self.command == ListCommand::Usage);
        let mut output = vec![0u8; SHM_BYTES.0];
        let command = if is_usage { control.stat + 1 } else { libc::IPC_INFO };
        let [id, second, third, fourth, ..] = self.kind.arguments(0, command, output.as_mut_ptr() as u64);
        // SAFETY: both commands write one structure, for which `output` has room.
        check(unsafe { libc::syscall(control.nr, id, second, third, fourth) })?;
        output.truncate(match self.kind {
            ObjectKind::Semaphores => size_of::<libc::seminfo>(),
            ObjectKind::Queue => size_of::<libc::msginfo>(),
            ObjectKind::Memory if is_usage => SHM_BYTES.1,
            ObjectKind::Memory => SHM_BYTES.0,
        });
        if is_usage {
            self.count(objects, &mut output);
        }
        Ok(output)
    }

    fn count(&self, objects: &[&ListedObject], output: &mut [u8]) {
        use libc::{msginfo, msqid_ds, semid_ds, seminfo, shmid_ds};
        /// The offsets in `struct shm_info`.
        const USED_IDS: usize = 0;
        const SHM_TOT: usize = 8;
        let sum = |offset, unit| {
            objects
                .iter()
                .map(|object| object.field(offset).div_ceil(unit))
                .fold(0, u64::saturating_add)
        };
        let int = |value: u64| i32::try_from(value).unwrap_or(i32::MAX).to_le_bytes();
        let mut set = |offset: usize, bytes: &[u8]| output[offset..][..bytes.len()].copy_from_slice(bytes);
        let number = int(objects.len() as u64);
        match self.kind {
            ObjectKind::Semaphores => {
                set(offset_of!(seminfo, semusz), &number);
                set(
                    offset_of!(seminfo, semaem),
                    &int(sum(offset_of!(semid_ds, sem_nsems), 1)),
                );
            }
            ObjectKind::Queue => {
                set(offset_of!(msginfo, msgpool), &number);
                set(
                    offset_of!(msginfo, msgmap),
                    &int(sum(offset_of!(msqid_ds, msg_qnum), 1)),
                );
                set(
                    offset_of!(msginfo, msgtql),
                    &int(sum(offset_of!(msqid_ds, __msg_cbytes), 1)),
                );
            }
            ObjectKind::Memory => {
                set(USED_IDS, &number);
                set(
                    SHM_TOT,
                    &sum(offset_of!(shmid_ds, shm_segsz), crate::PAGE).to_le_bytes(),
                );
            }
        }
    }
}
