//! Finds the places in glibc's code that make futex calls for priority-inheriting (PI) mutexes.
//!
//! Such a *call site* is `mov eax, 202` and `syscall`, shortly after an instruction with the number of a PI operation.
//! A site that also makes other futex calls does no harm, because the shim passes those to the kernel.
//!
//! In a redirected site, the `mov` is a jump to the shim, and the `syscall` is a jump back to that jump. Each instruction keeps
//! its address. So a thread may be anywhere in the site, also below a signal handler.

use crate::PAGE;
use memchr::memchr_iter;

/// `mov eax, 202`.
pub(super) const LOAD_NUMBER: [u8; 5] = [0xb8, 0xca, 0, 0, 0];
pub(super) const JUMP: u8 = 0xe9;
const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// What compilers put between the two instructions: nothing, `xor edx, edx` or `xor r10d, r10d`.
const BETWEEN: [&[u8]; 3] = [&[], &[0x31, 0xd2], &[0x45, 0x31, 0xd2]];
/// How many bytes before and after the `mov` are searched for the operation.
const NEAR: usize = 40;
/// How many call sites one shim can serve.
const MAX_SITES: usize = 64;

/// A call site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Site {
    /// The address of its first instruction.
    pub address: u64,
    /// The address of the shim, if the site is redirected already.
    pub shim: Option<u64>,
    pub(super) between: &'static [u8],
}

impl Site {
    pub(super) fn end(&self) -> u64 {
        self.address + length(self.between) as u64
    }
}

/// The call sites in code that begins at the address `start`, in their order. `None` if the code does not both lock and unlock,
/// or if a site has an unknown form.
pub fn find(code: &[u8], start: u64) -> Option<Vec<Site>> {
    let (mut sites, mut seen) = (Vec::new(), Vec::new());
    for at in memchr_iter(LOAD_NUMBER[1], code).filter_map(|at| at.checked_sub(1)) {
        let Some(rest) = code[at..].strip_prefix(&LOAD_NUMBER) else {
            continue;
        };
        let Some(gap) = rest.windows(2).take(NEAR).position(|bytes| bytes == SYSCALL) else {
            continue;
        };
        let found = [operations(before(code, at)), operations(&rest[..gap])].concat();
        if !found.is_empty() {
            seen.extend(found);
            sites.push(Site {
                address: start + at as u64,
                shim: None,
                between: BETWEEN.into_iter().find(|between| **between == rest[..gap])?,
            });
        }
    }
    for between in BETWEEN {
        let back = jump_back(between);
        for at in memchr_iter(back[1], code).filter_map(|last| (last + 1).checked_sub(length(between))) {
            if let [JUMP, a, b, c, d, ref rest @ ..] = code[at..at + length(between)]
                && rest.strip_prefix(between) == Some(&back)
            {
                let address = start + at as u64;
                let entry = (address + 5).wrapping_add_signed(i32::from_le_bytes([a, b, c, d]).into());
                let found = operations(before(code, at));
                if !found.is_empty() && !(start..start + code.len() as u64).contains(&entry) {
                    let shim = Some(entry & !(PAGE - 1));
                    seen.extend(found);
                    sites.push(Site { address, shim, between });
                }
            }
        }
    }
    sites.sort_by_key(|site| site.address);
    let locks = seen.contains(&libc::FUTEX_LOCK_PI) || seen.contains(&libc::FUTEX_LOCK_PI2);
    (locks && seen.contains(&libc::FUTEX_UNLOCK_PI) && sites.len() <= MAX_SITES).then_some(sites)
}

/// Whether a futex(2) operation, with any flags, locks or unlocks a PI mutex.
pub fn is_pi_operation(operation: i32) -> bool {
    let command = operation & libc::FUTEX_CMD_MASK;
    (libc::FUTEX_LOCK_PI..=libc::FUTEX_TRYLOCK_PI).contains(&command) || command == libc::FUTEX_LOCK_PI2
}

/// The short jump from the end of a site to its beginning.
pub(super) fn jump_back(between: &[u8]) -> [u8; 2] {
    [0xeb, (length(between) as u8).wrapping_neg()]
}

fn length(between: &[u8]) -> usize {
    LOAD_NUMBER.len() + between.len() + SYSCALL.len()
}

/// The code that may prepare the call at this offset. It begins after the previous call.
fn before(code: &[u8], at: usize) -> &[u8] {
    let near = &code[at.saturating_sub(NEAR)..at];
    let is_call = |bytes: &[u8]| bytes == SYSCALL || BETWEEN.iter().any(|between| bytes == jump_back(between));
    &near[near.windows(2).rposition(is_call).unwrap_or(0)..]
}

/// The PI operations on shared mutexes whose numbers some code loads.
fn operations(code: &[u8]) -> Vec<i32> {
    let loaded = |at: usize| match code[at..] {
        // mov esi, operation
        [0xbe, operation @ 0..0x80, 0, 0, 0, ..] => Some(i32::from(operation)),
        // xor register, operation | FUTEX_PRIVATE_FLAG
        [0x80, 0xf0..=0xf7, operation @ 0x80..=0xff, ..]
        | [0x81, 0xf0..=0xf7, operation @ 0x80..=0xff, 0, 0, 0, ..] => {
            Some(i32::from(operation) ^ libc::FUTEX_PRIVATE_FLAG)
        }
        _ => None,
    };
    let all = (0..code.len()).filter_map(loaded);
    all.filter(|operation| is_pi_operation(*operation)).collect()
}
