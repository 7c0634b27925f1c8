//! The ancillary data of a message. See cmsg(3).

use super::{Credentials, SOL};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Room for the kernel's SCM_MAX_FD descriptors, and for what else a receiver may have asked for.
pub(super) const CONTROL_BYTES: usize = 2048;
/// The size of a `struct cmsghdr`. [`encode`] puts the sender's PID at this offset.
pub(super) const HEADER_BYTES: usize = 16;
const SCM_PIDFD: i32 = 4;
/// The user ID that the kernel reports if it recorded no sender.
const NOBODY: i32 = 65534;

#[derive(Default)]
pub(super) struct Control {
    pub descriptors: Vec<RawFd>,
    pub credentials: Option<Credentials>,
    pidfd: Option<RawFd>,
}

impl Control {
    pub fn parse(mut rest: &[u8]) -> Control {
        let mut control = Control::default();
        while let Some(length @ HEADER_BYTES..) = rest.first_chunk().copied().map(usize::from_ne_bytes) {
            let words = rest.get(size_of::<usize>()..length).unwrap_or_default().as_chunks().0;
            match Vec::from_iter(words.iter().copied().map(i32::from_ne_bytes))[..] {
                [SOL, libc::SCM_RIGHTS, ref descriptors @ ..] => control.descriptors.extend(descriptors),
                [SOL, libc::SCM_CREDENTIALS, pid, uid, gid] if (pid, uid) != (0, NOBODY) => {
                    control.credentials = Some(Credentials {
                        pid,
                        uid: uid as u32,
                        gid: gid as u32,
                    });
                }
                [SOL, SCM_PIDFD, pidfd @ (0..)] => control.pidfd = Some(pidfd),
                _ => {}
            }
            rest = rest.get(length.next_multiple_of(8)..).unwrap_or_default();
        }
        control
    }

    /// # Safety
    /// This process must just have received the message, so that nobody owns its descriptors.
    pub unsafe fn into_descriptors(self) -> Vec<OwnedFd> {
        // SAFETY: the caller promises it.
        let own = |fd| unsafe { OwnedFd::from_raw_fd(fd) };
        drop(self.pidfd.map(own));
        self.descriptors.into_iter().map(own).collect()
    }
}

pub(super) fn encode(descriptors: &[BorrowedFd<'_>], credentials: Option<Credentials>) -> Vec<u8> {
    let sender = credentials.map_or(Vec::new(), |it| vec![it.pid, it.uid as i32, it.gid as i32]);
    let parts = [
        (libc::SCM_CREDENTIALS, sender),
        (libc::SCM_RIGHTS, descriptors.iter().map(AsRawFd::as_raw_fd).collect()),
    ];
    let mut bytes = Vec::new();
    for (kind, words) in parts.into_iter().filter(|(_, words)| !words.is_empty()) {
        bytes.extend((HEADER_BYTES + size_of_val(&*words)).to_ne_bytes());
        bytes.extend([SOL, kind].into_iter().chain(words).flat_map(i32::to_ne_bytes));
        bytes.resize(bytes.len().next_multiple_of(8), 0);
    }
    bytes
}
