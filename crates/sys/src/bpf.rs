//! Calls of bpf(2) for maps, for loading a program, and for attaching one to a device or a control group.
//!
//! The sizes of a map's keys and values are read from the kernel, so no call reads or writes beyond its buffers.

mod btf;
pub mod fields;
mod links;
pub(crate) mod memory;
mod object;

pub(crate) use links::{CONNECT4, CONNECT6, EGRESS, NETFILTER, attach_to_cgroup, attach_to_tracepoint};
pub use links::{Side, attach, attach_for_good, attach_to_connect, attach_to_input, device_of};
pub use object::Instruction;
pub(crate) use object::{Object, object};

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

const MAP_CREATE: u32 = 0;
const MAP_LOOKUP: u32 = 1;
const MAP_UPDATE: u32 = 2;
const MAP_DELETE: u32 = 3;
const MAP_NEXT_KEY: u32 = 4;
const PROGRAM_LOAD: u32 = 5;
const OBJECT_INFO: u32 = 15;
const TYPES_LOAD: u32 = 18;
const MAP_TAKE: u32 = 21;
const MAP_LOOKUP_BATCH: u32 = 24;

/// The types of maps that have a value for each CPU: BPF_MAP_TYPE_PERCPU_HASH and the like.
const PER_CPU: [u32; 3] = [5, 6, 10];

/// More keys than any map of ours can have.
const MAX_KEYS: usize = 1 << 21;

/// A BPF map: a table that programs in the kernel and processes share.
#[derive(Debug)]
pub struct Map {
    fd: OwnedFd,
    key: usize,
    /// The size of a value in bytes. In a per-CPU map, that of the values of all CPUs together.
    value: usize,
}

#[repr(C)]
struct Element {
    fd: u32,
    pad: u32,
    key: u64,
    value_or_next: u64,
    flags: u64,
}

impl Map {
    /// Takes the descriptor of a map and reads its sizes.
    pub fn from_fd(fd: OwnedFd) -> io::Result<Map> {
        // The beginning of struct bpf_map_info: type, id, key_size, value_size, max_entries, map_flags.
        let info = info(fd.as_fd())?;
        let (kind, key, value) = (info[0], info[2] as usize, info[3] as usize);
        let value = if PER_CPU.contains(&kind) {
            value.next_multiple_of(8) * possible_processors()?
        } else {
            value
        };
        Ok(Map { fd, key, value })
    }

    /// Makes an empty map, from the first fields of `bpf_attr`: type, key size, value size, most entries and flags.
    pub(crate) fn make(mut definition: [u32; 5]) -> io::Result<Map> {
        // SAFETY: the array has no pointers. The result is a new descriptor.
        Map::from_fd(unsafe { OwnedFd::from_raw_fd(call(MAP_CREATE, &mut definition)? as i32) })
    }

    /// Makes a map with eight bytes for each socket (BPF_MAP_TYPE_SK_STORAGE). Its keys are descriptors of the caller.
    pub(crate) fn of_sockets() -> io::Result<Map> {
        const SOCKET_STORAGE: u32 = 24;
        const NO_PREALLOC: u32 = 1;
        // The kernel demands the types of key and value, see Documentation/bpf/btf.rst. These are the header, an integer of
        // 32 bits, one of 64 bits, and their name.
        let types = [
            &[0x1_eb9f, 24, 0, 32, 32, 4][..],
            &[1, 1 << 24, 4, 32],
            &[1, 1 << 24, 8, 64],
            &[u32::from_le_bytes(*b"\0n\0\0")],
        ]
        .concat();
        let mut load = [types.as_ptr() as u64, 0, size_of_val(&types[..]) as u64];
        // SAFETY: the kernel reads `types`, which is as long as said. The result is a new descriptor.
        let types = unsafe { OwnedFd::from_raw_fd(call(TYPES_LOAD, &mut load)? as i32) };
        let mut create = [0; 15];
        create[..5].copy_from_slice(&[SOCKET_STORAGE, 4, 8, 0, NO_PREALLOC]);
        create[12..].copy_from_slice(&[types.as_raw_fd() as u32, 1, 2]);
        // SAFETY: the array has no pointers. The result is a new descriptor.
        Map::from_fd(unsafe { OwnedFd::from_raw_fd(call(MAP_CREATE, &mut create)? as i32) })
    }

    /// The value of a key, if the map has it.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        assert_eq!(key.len(), self.key, "a key of another table");
        let mut value = vec![0u8; self.value];
        let mut attr = self.element(key, value.as_mut_ptr() as u64, 0);
        // SAFETY: the kernel reads a key and writes a value of the sizes it has told for this table.
        match unsafe { call(MAP_LOOKUP, &mut attr) } {
            Ok(_) => Ok(Some(value)),
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Takes the oldest value out of a queue (BPF_MAP_TYPE_QUEUE).
    pub(crate) fn pop<const BYTES: usize>(&self) -> io::Result<Option<[u8; BYTES]>> {
        assert_eq!((0, BYTES), (self.key, self.value), "of another table");
        let mut value = [0; BYTES];
        let mut attr = Element {
            key: 0,
            ..self.element(&[], value.as_mut_ptr() as u64, 0)
        };
        // SAFETY: the kernel writes a value of the size it has told for this table.
        match unsafe { call(MAP_TAKE, &mut attr) } {
            Ok(_) => Ok(Some(value)),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sets the value of a key. The old value is replaced as a whole.
    pub fn set(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        assert_eq!((key.len(), value.len()), (self.key, self.value), "of another table");
        let mut attr = self.element(key, value.as_ptr() as u64, 0);
        // SAFETY: the kernel reads a key and a value of the sizes it has told for this table.
        unsafe { call(MAP_UPDATE, &mut attr) }.map(drop)
    }

    /// Removes a key. Returns `false` if the map did not have it.
    pub fn remove(&self, key: &[u8]) -> io::Result<bool> {
        assert_eq!(key.len(), self.key, "a key of another table");
        let mut attr = self.element(key, 0, 0);
        // SAFETY: the kernel reads a key of the size it has told for this table.
        match unsafe { call(MAP_DELETE, &mut attr) } {
            Ok(_) => Ok(true),
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// All keys, each once. A key that is added or removed meanwhile may be missing.
    pub fn keys(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut keys = std::collections::BTreeSet::new();
        let mut last: Option<Vec<u8>> = None;
        // If the last key was removed meanwhile, the kernel begins anew. The limit ends that.
        for _ in 0..MAX_KEYS {
            let mut next = vec![0u8; self.key];
            let mut attr = self.element(&[], next.as_mut_ptr() as u64, 0);
            attr.key = last.as_ref().map_or(0, |k| k.as_ptr() as u64);
            // SAFETY: the kernel reads a key (or none) and writes one, of the size it has told for this table.
            match unsafe { call(MAP_NEXT_KEY, &mut attr) } {
                Ok(_) => {
                    keys.insert(next.clone());
                    last = Some(next);
                }
                Err(e) if e.raw_os_error() == Some(libc::ENOENT) => break,
                Err(e) => return Err(e),
            }
        }
        Ok(keys.into_iter().collect())
    }

    /// Has the table hold exactly these entries.
    pub fn fill(&self, wanted: &BTreeMap<Vec<u8>, Vec<u8>>) -> io::Result<()> {
        for key in self.keys()?.iter().filter(|key| !wanted.contains_key(*key)) {
            self.remove(key)?;
        }
        wanted.iter().try_for_each(|(key, value)| self.set(key, value))
    }

    /// Shows each key of a hash map with its value. It takes one system call for thousands of them.
    pub fn for_each(&self, mut show: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        const AT_ONCE: usize = 2048;
        let (mut keys, mut values) = (vec![0u8; AT_ONCE * self.key], vec![0u8; AT_ONCE * self.value]);
        let mut place = 0u32;
        let mut is_first = true;
        loop {
            let at = &raw mut place as u64;
            let count_and_map = AT_ONCE as u64 | (self.fd.as_raw_fd() as u64) << 32;
            let (keys_at, values_at) = (keys.as_mut_ptr() as u64, values.as_mut_ptr() as u64);
            let mut attr = [if is_first { 0 } else { at }, at, keys_at, values_at, count_and_map];
            // SAFETY: the kernel writes at most `AT_ONCE` keys and values of the sizes it has told, and its place in the
            // map, which has four bytes.
            let is_last = match unsafe { call(MAP_LOOKUP_BATCH, &mut attr) } {
                Ok(_) => false,
                Err(e) if e.raw_os_error() == Some(libc::ENOENT) => true,
                Err(e) => return Err(e),
            };
            let pairs = keys.chunks(self.key).zip(values.chunks(self.value));
            pairs
                .take(attr[4] as u32 as usize)
                .for_each(|(key, value)| show(key, value));
            if is_last {
                return Ok(());
            }
            is_first = false;
        }
    }

    fn element(&self, key: &[u8], value_or_next: u64, flags: u64) -> Element {
        Element {
            fd: self.fd.as_raw_fd() as u32,
            pad: 0,
            key: key.as_ptr() as u64,
            value_or_next,
            flags,
        }
    }
}

impl AsFd for Map {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Loads a program that sees packets (BPF_PROG_TYPE_SCHED_CLS). Its licence is GPL, as some kernel functions demand.
pub fn load_classifier(name: &str, instructions: &[Instruction]) -> io::Result<OwnedFd> {
    const CLASSIFIER: u32 = 3;
    load(name, CLASSIFIER, 0, instructions)
}

/// Loads a program of a type, for a type of attachment.
pub(crate) fn load(name: &str, kind: u32, hook: u32, instructions: &[Instruction]) -> io::Result<OwnedFd> {
    load_for(name, kind, (hook, 0), instructions)
}

/// The same for an attachment to the kernel's function with this id.
fn load_for(name: &str, kind: u32, (hook, function): (u32, u32), instructions: &[Instruction]) -> io::Result<OwnedFd> {
    const MAX_NAME: usize = 15;
    #[repr(C)]
    struct Program {
        kind: u32,
        count: u32,
        instructions: u64,
        licence: u64,
        log_level: u32,
        log_bytes: u32,
        log: u64,
        kernel: u32,
        flags: u32,
        name: [u8; 16],
        device: u32,
        hook: u32,
        debug_info: [u32; 9],
        function: u32,
    }
    let mut log = Vec::new();
    let mut load = |log_bytes: usize| {
        log.resize(log_bytes, 0u8);
        let mut attr = Program {
            kind,
            count: instructions.len() as u32,
            instructions: instructions.as_ptr() as u64,
            licence: c"GPL".as_ptr() as u64,
            log_level: u32::from(log_bytes > 0),
            log_bytes: log_bytes as u32,
            log: if log_bytes > 0 { log.as_mut_ptr() as u64 } else { 0 },
            kernel: 0,
            flags: 0,
            name: [0; 16],
            device: 0,
            hook,
            debug_info: [0; 9],
            function,
        };
        let length = name.len().min(MAX_NAME);
        attr.name[..length].copy_from_slice(&name.as_bytes()[..length]);
        // SAFETY: the kernel reads the instructions and the licence, a C string, and writes at most `log_bytes` to the
        // log. All of them outlive the call. The result is a new descriptor that nobody else has.
        unsafe { call(PROGRAM_LOAD, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
    };
    match load(0) {
        Ok(program) => Ok(program),
        Err(error) => {
            // Load it again to get the verifier's log. If the log has no room for everything, this fails differently,
            // so the first error counts.
            let _ = load(256 << 10);
            let text = String::from_utf8_lossy(&log);
            // Older lines may follow the end.
            let text = text.split('\0').next().unwrap_or_default();
            let end: Vec<&str> = text.lines().rev().take(3).collect();
            let end: Vec<&str> = end.into_iter().rev().collect();
            Err(io::Error::new(error.kind(), format!("{error}: {}", end.join("; "))))
        }
    }
}

/// The first words of what the kernel tells of a map or a link.
fn info(object: BorrowedFd<'_>) -> io::Result<[u32; 6]> {
    #[repr(C)]
    struct Info {
        fd: u32,
        length: u32,
        info: u64,
    }
    let mut info = [0u32; 6];
    let mut attr = Info {
        fd: object.as_raw_fd() as u32,
        length: size_of_val(&info) as u32,
        info: info.as_mut_ptr() as u64,
    };
    // SAFETY: the kernel writes at most `length` bytes to `info`, which lives until after the call.
    unsafe { call(OBJECT_INFO, &mut attr) }?;
    Ok(info)
}

/// Calls bpf(2).
///
/// # Safety
/// Whatever `attr` points to must be as large as the command makes the kernel read or write.
unsafe fn call<T>(command: u32, attr: &mut T) -> io::Result<i64> {
    // SAFETY: the kernel reads `size` bytes of `attr`. The caller promises the rest.
    let answer = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attr), size_of::<T>()) };
    Ok(crate::check(answer)?)
}

/// The number of CPUs that the kernel may ever have. A per-CPU map has that many values for each key.
fn possible_processors() -> io::Result<usize> {
    let text = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last = text
        .trim()
        .rsplit([',', '-'])
        .next()
        .and_then(|n| n.parse::<usize>().ok());
    last.map(|n| n + 1).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
