//! Makes the code that leads from a call site to the shim.
//!
//! The patch jumps to a *stub*. That executes the *lead*: the instructions from the patched one up to the `syscall`. It then
//! calls the shim for a stat call, and returns to the `syscall` for any other.

use super::CALLS;
use crate::pthread::shim::{RESTORE_STACK, SKIP_RED_ZONE, branch};
use serde::{Deserialize, Serialize};

pub(super) const SYSCALL: [u8; 2] = [0x0f, 0x05];
pub(super) const JUMP_BYTES: usize = 5;
const JUMP: u8 = 0xe9;
const SHORT_JUMP: u8 = 0xeb;

/// An instruction of a lead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadStep {
    pub(super) at: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) kind: LeadKind,
}

/// How an instruction is copied to a stub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeadKind {
    /// As it is.
    Plain,
    /// With another distance in its last four bytes.
    Relative,
    /// Not at all, because it jumps to the next one.
    Jump,
}

/// One path to a `syscall`. Its places are offsets in a mapping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detour {
    /// The first one is replaced. Without any, the `syscall` is.
    pub(super) lead: Vec<LeadStep>,
    pub(super) call: u64,
    /// Where the jump to the stub is, if the replaced instruction is too short for it.
    pub(super) padding: Option<u64>,
}

/// Stubs for one place in memory, and what leads to them.
#[derive(Debug, Default)]
pub struct Stubs {
    /// Their code.
    pub code: Vec<u8>,
    /// What is to be written over the program's code, by address.
    pub patches: Vec<(u64, Vec<u8>)>,
    /// A thread that is past a patch at the first address must go on at the second, if it is about to make a stat call.
    twins: Vec<(u64, u64)>,
}

impl Detour {
    /// The offset and the bytes of the instruction that is replaced.
    pub fn replaced(&self) -> (u64, &[u8]) {
        self.lead.first().map_or((self.call, &SYSCALL), |it| (it.at, &it.bytes))
    }

    /// Checks one from a peer, for a mapping of this length.
    pub fn is_within(&self, length: u64) -> bool {
        let mut places = self.lead.iter().map(|it| it.at).chain([self.call]).chain(self.padding);
        places.all(|at| at < length)
    }
}

impl Stubs {
    /// `detours` come with the addresses of their mappings. Those must be within 2 GiB of `place`.
    pub fn new(detours: &[(u64, &Detour)], place: u64, shim: u64) -> Stubs {
        let mut stubs = Stubs::default();
        for (base, detour) in detours {
            stubs.add_patch(*base, detour, place + stubs.code.len() as u64);
            stubs.add_lead(*base, detour, place);
            stubs.add_call(base + detour.call, detour.lead.is_empty(), place, shim);
        }
        stubs
    }

    /// Where a stopped thread goes on, if it would slip past the patches. `call` is its `orig_rax`.
    pub fn twin(&self, address: u64, call: i64) -> Option<u64> {
        let twin = self.twins.iter().find(|it| it.0 == address)?.1;
        (call < 0 || CALLS.contains(&call)).then_some(twin)
    }

    fn add_patch(&mut self, base: u64, detour: &Detour, stub: u64) {
        let at = base + detour.replaced().0;
        let jump = detour.padding.map_or(at, |it| base + it);
        self.patches.push((jump, branch(JUMP, jump, stub).into()));
        if jump != at {
            self.patches
                .push((at, vec![SHORT_JUMP, jump.wrapping_sub(at + 2) as u8]));
        }
    }

    fn add_lead(&mut self, base: u64, detour: &Detour, place: u64) {
        for step in &detour.lead {
            let (old, new, mut bytes) = (base + step.at, place + self.code.len() as u64, step.bytes.clone());
            self.twins.push((old, new));
            match (step.kind, bytes.last_chunk_mut()) {
                (LeadKind::Jump, _) => continue,
                (LeadKind::Relative, Some(distance)) => {
                    *distance = u32::from_le_bytes(*distance)
                        .wrapping_add(old.wrapping_sub(new) as u32)
                        .to_le_bytes();
                }
                (LeadKind::Plain | LeadKind::Relative, _) => {}
            }
            self.code.extend(bytes);
        }
    }

    /// It changes no flag, and uses the stack only for a stat call.
    fn add_call(&mut self, call: u64, is_replaced: bool, place: u64, shim: u64) {
        const TEST_BYTES: usize = 8;
        let (code, after) = (&mut self.code, call + SYSCALL.len() as u64);
        let jump = |code: &mut Vec<u8>, to| code.extend(branch(JUMP, place + code.len() as u64, to));
        // These two bytes stand for the `syscall`. The kernel steps back over them to restart an interrupted call.
        let here = place + code.len() as u64;
        self.twins.extend([(call, here), (after, here + 2)]);
        code.extend([SHORT_JUMP, JUMP_BYTES as u8]);
        jump(code, after);
        let (other, back): (&[u8], _) = if is_replaced { (&SYSCALL, after) } else { (&[], call) };
        for (later, number) in CALLS.into_iter().enumerate().rev() {
            // lea ecx, [rax - number]; jrcxz
            let [a, b, c, d] = (-number as i32).to_le_bytes();
            code.extend([
                0x8d,
                0x88,
                a,
                b,
                c,
                d,
                0xe3,
                (later * TEST_BYTES + other.len() + JUMP_BYTES) as u8,
            ]);
        }
        code.extend(other);
        jump(code, back);
        // mov r11, shim; call r11
        code.extend(
            [
                &SKIP_RED_ZONE[..],
                &[0x49, 0xbb],
                &shim.to_le_bytes(),
                &[0x41, 0xff, 0xd3],
                &RESTORE_STACK,
            ]
            .concat(),
        );
        jump(code, after);
    }
}

/// Whether an instruction is one of those that a patch writes.
pub fn is_patch(bytes: &[u8]) -> bool {
    matches!(bytes, [JUMP | SHORT_JUMP, ..])
}
