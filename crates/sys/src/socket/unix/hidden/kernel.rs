//! The structures of net/unix/af_unix.c. All numbers that stand for one are addresses in the kernel.

use super::{Caller, CallerMark, Unread, changed};
use crate::bpf::fields::offsets_of;
use crate::bpf::memory::KernelMemory;
use crate::rights::Rights;
use crate::socket::unix::{Credentials, MAX_BYTES, MAX_MESSAGES, send};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;

/// SCM_MAX_FD, NGROUPS_MAX and the size of `sockaddr_un`.
const MAX_DESCRIPTORS: u64 = 253;
const MAX_GROUPS: u64 = 1 << 16;
const MAX_ADDRESS_BYTES: u64 = 110;
/// `skb_frag_t` is a page, a length and an offset. `struct upid` is a number and a namespace.
const FRAGMENT_BYTES: u64 = 16;
const UPID_BYTES: u64 = 16;
/// A page has 64 times the size of its `struct page`.
const PAGE_TO_CONTENT_SHIFT: u32 = 6;
/// The kernel places the array of those structures, and its map of all memory, at random multiples of this.
const GIB: u64 = 1 << 30;
const MAX_MEMORY_GIB: u64 = 8 << 10;

macro_rules! layout {
    ($($name:ident = $member:literal,)*) => {
        /// The offsets of members in the running kernel.
        struct Layout {
            $($name: u64,)*
        }

        impl Layout {
            fn read() -> io::Result<Layout> {
                let mut offsets = offsets_of(&[$($member,)*])?.into_iter().map(u64::from);
                Ok(Layout {
                    $($name: offsets.next().ok_or(io::ErrorKind::InvalidData)?,)*
                })
            }
        }
    };
}

layout! {
    task_files = "task_struct.files",
    task_pid = "task_struct.thread_pid",
    files_table = "files_struct.fdt",
    table_entries = "fdtable.fd",
    file_private = "file.private_data",
    file_inode = "file.f_inode",
    inode_number = "inode.i_ino",
    inode_mode = "inode.i_mode",
    socket_file = "socket.file",
    socket_sock = "socket.sk",
    sock_family = "sock.__sk_common.skc_family",
    sock_cookie = "sock.__sk_common.skc_cookie",
    sock_queue = "sock.sk_receive_queue",
    sock_socket = "sock.sk_socket",
    sock_peer_pid = "sock.sk_peer_pid",
    sock_peer_cred = "sock.sk_peer_cred",
    unix_peer = "unix_sock.peer",
    unix_address = "unix_sock.addr",
    address_length = "unix_address.len",
    address_name = "unix_address.name",
    pid_level = "pid.level",
    pid_numbers = "pid.numbers",
    cred_user = "cred.euid",
    cred_group = "cred.egid",
    cred_groups = "cred.group_info",
    groups_count = "group_info.ngroups",
    groups_list = "group_info.gid",
    buffer_next = "sk_buff.next",
    buffer_owner = "sk_buff.sk",
    buffer_control = "sk_buff.cb",
    buffer_length = "sk_buff.len",
    buffer_paged_length = "sk_buff.data_len",
    buffer_head = "sk_buff.head",
    buffer_data = "sk_buff.data",
    buffer_end = "sk_buff.end",
    shared_count = "skb_shared_info.nr_frags",
    shared_fragments = "skb_shared_info.frags",
    control_pid = "unix_skb_parms.pid",
    control_user = "unix_skb_parms.uid",
    control_group = "unix_skb_parms.gid",
    control_files = "unix_skb_parms.fp",
    control_consumed = "unix_skb_parms.consumed",
    sent_count = "scm_fp_list.count",
    sent_files = "scm_fp_list.fp",
}

pub(super) struct Kernel {
    memory: KernelMemory,
    at: Layout,
    /// The offset of the pointer to the urgent byte, in a kernel that has those.
    unix_urgent: Option<u64>,
    /// What is added to the shifted address of a `struct page` to get that of its content.
    content_base: u64,
    /// The depth and the address of the daemon's PID namespace.
    pid_level: u64,
    pid_namespace: u64,
}

/// A part of a buffer that lies in pages of its own.
struct Fragment {
    /// The address of its bytes, less [`Kernel::content_base`].
    place: u64,
    length: usize,
}

impl Kernel {
    pub fn load() -> io::Result<Kernel> {
        let memory = KernelMemory::load()?;
        let at = Layout::read()?;
        let own_pid = memory.pointer(memory.own_task()?, at.task_pid)?;
        let pid_level = memory.number::<u32>(own_pid, at.pid_level)?;
        let pid_namespace = memory.pointer(own_pid, at.pid_numbers + UPID_BYTES * pid_level + 8)?;
        let unix_urgent = offsets_of(&["unix_sock.oob_skb"]).ok();
        let mut kernel = Kernel {
            memory,
            at,
            unix_urgent: unix_urgent.and_then(|offsets| offsets.first().copied().map(u64::from)),
            content_base: 0,
            pid_level,
            pid_namespace,
        };
        kernel.content_base = kernel.find_content_base()?;
        kernel.try_out()?;
        Ok(kernel)
    }

    /// No interface tells where the content of a page is. But it is known up to whole GiB, and lies in the same map as the head
    /// of a buffer. So this looks for known bytes around that head.
    fn find_content_base(&self) -> io::Result<u64> {
        const COMPARED_BYTES: usize = 32;
        let sample = Sample::send()?;
        let buffers = self.buffers(self.socket(sample.receiver.as_fd())?)?;
        let buffer = *buffers.first().ok_or_else(unknown_layout)?;
        let fragments = self.fragments(buffer)?;
        let first = fragments.first().ok_or_else(unknown_layout)?;
        let start = self.linear_length(buffer)?;
        let expected = sample.bytes.get(start..start + COMPARED_BYTES);
        let expected = expected.ok_or_else(unknown_layout)?;
        let head = self.memory.pointer(buffer, self.at.buffer_head)?;
        let nearest = head - head % GIB + first.place % GIB;
        let around = |distance| {
            [
                nearest.wrapping_sub(distance * GIB),
                nearest.wrapping_add(distance * GIB),
            ]
        };
        let has_sample = |address: &u64| {
            let found = self.memory.bytes(*address, COMPARED_BYTES);
            found.is_ok_and(|bytes| bytes == expected)
        };
        let address = (0..MAX_MEMORY_GIB).flat_map(around).find(has_sample);
        Ok(address.ok_or_else(unknown_layout)?.wrapping_sub(first.place))
    }

    /// These structures are no stable interface.
    fn try_out(&self) -> io::Result<()> {
        let sample = Sample::send()?;
        let mut room = MAX_BYTES;
        let messages = self.messages(self.socket(sample.receiver.as_fd())?, &mut room)?;
        let has_bytes = messages.iter().flat_map(|message| &message.bytes).eq(&sample.bytes);
        let is_signed = |message: &Unread| message.credentials == Some(sample.credentials);
        match has_bytes && messages.iter().all(is_signed) {
            true => Ok(()),
            false => Err(unknown_layout()),
        }
    }

    /// The `struct sock` of a descriptor of ours.
    pub fn socket(&self, descriptor: BorrowedFd<'_>) -> io::Result<u64> {
        let Kernel { memory, at, .. } = self;
        let files = memory.pointer(memory.own_task()?, at.task_files)?;
        let entries = memory.pointer(memory.pointer(files, at.files_table)?, at.table_entries)?;
        let file = memory.pointer(entries, 8 * descriptor.as_raw_fd() as u64)?;
        // Another thread may have replaced the table meanwhile, by opening a file.
        let inode = rustix::fs::fstat(descriptor)?.st_ino;
        let found = self.unix_socket_of(file)?.filter(|(number, _)| *number == inode);
        found.map(|(_, socket)| socket).ok_or_else(changed)
    }

    /// The inode number and the `struct sock`. `None` for a file of another kind.
    fn unix_socket_of(&self, file: u64) -> io::Result<Option<(u64, u64)>> {
        let Kernel { memory, at, .. } = self;
        let inode = memory.pointer(file, at.file_inode)?;
        let is_socket = memory.number::<u16>(inode, at.inode_mode)? as u32 & libc::S_IFMT == libc::S_IFSOCK;
        let private = memory.pointer(file, at.file_private)?;
        // The O_PATH of a socket file has no socket.
        if !is_socket || private == 0 {
            return Ok(None);
        }
        let socket = memory.pointer(private, at.socket_sock)?;
        let is_unix = memory.number::<u16>(socket, at.sock_family)? == libc::AF_UNIX as u64;
        let number = memory.number::<u64>(inode, at.inode_number)?;
        Ok(is_unix.then_some((number, socket)))
    }

    /// The `struct sk_buff`s in the queue of a socket.
    fn buffers(&self, socket: u64) -> io::Result<Vec<u64>> {
        let head = socket.wrapping_add(self.at.sock_queue);
        let mut buffers = Vec::new();
        let mut next = self.memory.pointer(head, self.at.buffer_next)?;
        while next != head {
            if buffers.len() == MAX_MESSAGES {
                return Err(too_long());
            }
            buffers.push(next);
            next = self.memory.pointer(next, self.at.buffer_next)?;
        }
        Ok(buffers)
    }

    /// The queue of a listener has an empty buffer for each connection, which belongs to the socket of the server's side.
    pub fn callers(&self, listener: u64) -> io::Result<Vec<Caller>> {
        let caller = |buffer| self.caller(self.memory.pointer(buffer, self.at.buffer_owner)?);
        self.buffers(listener)?.into_iter().map(caller).collect()
    }

    fn caller(&self, embryo: u64) -> io::Result<Caller> {
        let Kernel { memory, at, .. } = self;
        let calling = memory.pointer(embryo, at.unix_peer)?;
        let socket = match memory.pointer(calling, at.sock_socket)? {
            0 => None,
            socket => self.unix_socket_of(memory.pointer(socket, at.socket_file)?)?,
        };
        let process = self.pid(memory.pointer(embryo, at.sock_peer_pid)?)?;
        let mut hasher = DefaultHasher::new();
        (embryo, calling, process).hash(&mut hasher);
        Ok(Caller {
            socket: socket.map(|(inode, _)| inode),
            name: self.name(calling)?,
            process,
            rights: self.rights(memory.pointer(embryo, at.sock_peer_cred)?)?,
            mark: CallerMark::Place(hasher.finish()),
            cookie: memory.number::<u64>(calling, at.sock_cookie)?,
            embryo,
        })
    }

    fn name(&self, socket: u64) -> io::Result<Option<Vec<u8>>> {
        let Kernel { memory, at, .. } = self;
        let address = memory.pointer(socket, at.unix_address)?;
        if address == 0 {
            return Ok(None);
        }
        let length = memory.number::<u32>(address, at.address_length)?;
        let bytes = memory.bytes(
            address.wrapping_add(at.address_name),
            length.min(MAX_ADDRESS_BYTES) as usize,
        )?;
        let name = match bytes.get(size_of::<libc::sa_family_t>()..) {
            Some(name @ [0, ..]) => Some(name),
            path => path.and_then(|path| path.split(|byte| *byte == 0).next()),
        };
        Ok(name.map(<[u8]>::to_vec))
    }

    /// The number of a `struct pid` in the daemon's namespace, or 0.
    fn pid(&self, pid: u64) -> io::Result<i32> {
        let Kernel { memory, at, .. } = self;
        if pid == 0 || memory.number::<u32>(pid, at.pid_level)? < self.pid_level {
            return Ok(0);
        }
        let entry = at.pid_numbers + UPID_BYTES * self.pid_level;
        match memory.pointer(pid, entry + 8)? == self.pid_namespace {
            true => Ok(memory.number::<u32>(pid, entry)? as i32),
            false => Ok(0),
        }
    }

    fn rights(&self, cred: u64) -> io::Result<Rights> {
        let Kernel { memory, at, .. } = self;
        let groups = memory.pointer(cred, at.cred_groups)?;
        let count = memory.number::<u32>(groups, at.groups_count)?.min(MAX_GROUPS);
        let list = memory.bytes(groups.wrapping_add(at.groups_list), 4 * count as usize)?;
        Ok(Rights {
            user: memory.number::<u32>(cred, at.cred_user)? as u32,
            group: memory.number::<u32>(cred, at.cred_group)? as u32,
            groups: list.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect(),
            capabilities: 0,
        })
    }

    /// The queue of a connected socket. Its bytes are taken from `room`.
    pub fn messages(&self, socket: u64, room: &mut usize) -> io::Result<Vec<Unread>> {
        let Kernel { memory, at, .. } = self;
        let urgent = self.unix_urgent.map(|at| memory.pointer(socket, at)).transpose()?;
        let peer = memory.pointer(socket, at.unix_peer)?;
        let mut messages = Vec::new();
        for buffer in self.buffers(socket)? {
            if memory.pointer(buffer, at.buffer_owner)? != peer {
                return Err(changed());
            }
            let length = memory.number::<u32>(buffer, at.buffer_length)? as usize;
            // An empty message costs memory too.
            *room = room.checked_sub(length + size_of::<Unread>()).ok_or_else(too_long)?;
            let control = buffer.wrapping_add(at.buffer_control);
            let consumed = memory.number::<u32>(control, at.control_consumed)? as usize;
            let bytes = self.content(buffer, length)?;
            messages.push(Unread {
                bytes: bytes.get(consumed..).ok_or_else(changed)?.to_vec(),
                descriptions: self.files_in(buffer)?,
                credentials: self.sender(control)?,
                is_urgent: urgent == Some(buffer),
            });
        }
        Ok(messages)
    }

    /// The inode number and the `struct sock` of each unix socket in the queue of this one.
    pub fn sockets_sent_to(&self, receiver: u64) -> io::Result<Vec<(u64, u64)>> {
        let mut sockets = Vec::new();
        for buffer in self.buffers(receiver)? {
            for file in self.files_in(buffer)? {
                sockets.extend(self.unix_socket_of(file)?);
            }
        }
        Ok(sockets)
    }

    fn sender(&self, control: u64) -> io::Result<Option<Credentials>> {
        let Kernel { memory, at, .. } = self;
        Ok(match memory.pointer(control, at.control_pid)? {
            0 => None,
            pid => Some(Credentials {
                pid: self.pid(pid)?,
                uid: memory.number::<u32>(control, at.control_user)? as u32,
                gid: memory.number::<u32>(control, at.control_group)? as u32,
            }),
        })
    }

    fn files_in(&self, buffer: u64) -> io::Result<Vec<u64>> {
        let Kernel { memory, at, .. } = self;
        let list = memory.pointer(buffer, at.buffer_control + at.control_files)?;
        if list == 0 {
            return Ok(Vec::new());
        }
        let count = memory.number::<u16>(list, at.sent_count)?.min(MAX_DESCRIPTORS);
        let file = |index| memory.pointer(list, at.sent_files + 8 * index);
        (0..count).map(file).collect()
    }

    fn content(&self, buffer: u64, length: usize) -> io::Result<Vec<u8>> {
        let linear_length = self.linear_length(buffer)?;
        let fragments = self.fragments(buffer)?;
        let paged_length: usize = fragments.iter().map(|fragment| fragment.length).sum();
        if linear_length + paged_length != length {
            return Err(changed());
        }
        let data = self.memory.pointer(buffer, self.at.buffer_data)?;
        let mut bytes = self.memory.bytes(data, linear_length)?;
        for Fragment { place, length } in fragments {
            bytes.extend(self.memory.bytes(place.wrapping_add(self.content_base), length)?);
        }
        Ok(bytes)
    }

    fn linear_length(&self, buffer: u64) -> io::Result<usize> {
        let whole = self.memory.number::<u32>(buffer, self.at.buffer_length)?;
        let paged = self.memory.number::<u32>(buffer, self.at.buffer_paged_length)?;
        Ok(whole.checked_sub(paged).ok_or_else(changed)? as usize)
    }

    fn fragments(&self, buffer: u64) -> io::Result<Vec<Fragment>> {
        let Kernel { memory, at, .. } = self;
        let head = memory.pointer(buffer, at.buffer_head)?;
        let shared = head.wrapping_add(memory.number::<u32>(buffer, at.buffer_end)?);
        let fragment = |index| {
            let entry = at.shared_fragments + FRAGMENT_BYTES * index;
            let page = memory.pointer(shared, entry)?;
            let offset = memory.number::<u32>(shared, entry + 12)?;
            Ok(Fragment {
                place: (page << PAGE_TO_CONTENT_SHIFT).wrapping_add(offset),
                length: memory.number::<u32>(shared, entry + 8)? as usize,
            })
        };
        (0..memory.number::<u8>(shared, at.shared_count)?)
            .map(fragment)
            .collect()
    }
}

/// A socket with random bytes, enough of them to lie in pages of their own.
struct Sample {
    receiver: UnixStream,
    bytes: Vec<u8>,
    credentials: Credentials,
}

impl Sample {
    fn send() -> io::Result<Sample> {
        const WORDS: usize = 1500;
        let (sender, receiver) = UnixStream::pair()?;
        let bytes = Vec::from_iter((0..WORDS).flat_map(|_| crate::random().to_ne_bytes()));
        let credentials = Credentials {
            pid: std::process::id() as i32,
            uid: rustix::process::getuid().as_raw(),
            gid: rustix::process::getgid().as_raw(),
        };
        send(sender.as_fd(), &bytes, &[], Some(credentials))?;
        Ok(Sample {
            receiver,
            bytes,
            credentials,
        })
    }
}

fn unknown_layout() -> io::Error {
    io::Error::other("this kernel keeps the queues of sockets in an unknown way")
}

fn too_long() -> io::Error {
    io::Error::other("more waits in a unix socket than any buffer should hold")
}
