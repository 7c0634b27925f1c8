//! Finds the `syscall` instructions that can make a stat call, in the code of any language, and a way to redirect each.
//!
//! A patch replaces one instruction, so no thread and no jump can be within it. Where possible that is one before the `syscall`.
//! Other calls of the same site then stay at their address, which unwinders and pthread_cancel(3) rely on.

use super::CALLS;
use super::decoding::{Flow, Line, RAX, RDI, Value, Window};
use super::stubs::{Detour, JUMP_BYTES, LeadKind, LeadStep, SYSCALL};
use memchr::memmem;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// How many bytes before and after a `syscall` are decoded.
pub const MARGIN: usize = 384;
/// How many instructions the detours of one `syscall` may look at.
const MAX_STEPS: usize = 32;
/// `cmp rax, -4095`, which follows the call in syscall(3) of glibc and in Go's like functions.
const ERROR_TEST: [u8; 6] = [0x48, 0x3d, 0x01, 0xf0, 0xff, 0xff];

/// The stat calls of some code, by their offsets in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallSites {
    /// How they are redirected.
    pub detours: Vec<Detour>,
    /// Those that cannot be.
    pub missed: Vec<u64>,
}

impl CallSites {
    /// Adds the calls that begin in `part` of a piece of code, which has the aligned offset `start`. Each `syscall` that needs a
    /// look lowers `budget`. `None` if that is used up.
    pub fn search(&mut self, code: &[u8], start: u64, part: Range<usize>, budget: &mut usize) -> Option<()> {
        for call in memmem::find_iter(code, &SYSCALL).filter(|at| part.contains(at)) {
            *budget = budget.checked_sub(1)?;
            let piece = call.saturating_sub(MARGIN)..code.len().min(call + MARGIN);
            if !is_worth_decoding(code, call, piece.clone()) {
                continue;
            }
            let window = Window::decode(code, piece);
            let mut site = Site {
                code,
                start,
                call,
                window: &window,
                found: &mut self.detours,
                steps: 0,
            };
            if site.may_be_stat() && !site.redirect() {
                self.missed.push(start + call as u64);
            }
        }
        Some(())
    }
}

/// Rules out most calls of a C library by their bytes.
fn is_worth_decoding(code: &[u8], call: usize, piece: Range<usize>) -> bool {
    /// `mov eax, imm32`. The opcodes for the other registers follow, and then the last byte of the long forms.
    const LOAD: u8 = 0xb8;
    let loads = |last: u8| {
        let is_stat = |it: &[u8]| CALLS.contains(&i32::from_le_bytes([it[1], it[2], it[3], it[4]]).into());
        code[piece.clone()]
            .windows(5)
            .any(|it| (LOAD..=last).contains(&it[0]) && is_stat(it))
    };
    if let [.., LOAD, _, 0 | 1, 0, 0] = code[..call] {
        return loads(LOAD);
    }
    // mov rax, rdi; movsxd rax, edi
    let is_argument = |it: &[u8]| matches!(it, [0x89, 0xf8] | [0x63, 0xc7]);
    code[call + SYSCALL.len()..].starts_with(&ERROR_TEST)
        || code[call.saturating_sub(MARGIN / 3)..call].windows(2).any(is_argument)
        || loads(LOAD + 15)
}

struct Site<'a> {
    code: &'a [u8],
    start: u64,
    call: usize,
    window: &'a Window,
    found: &'a mut Vec<Detour>,
    steps: usize,
}

impl Site<'_> {
    /// Follows rax backwards on all paths. It takes evidence to say yes, because code also contains tables.
    fn may_be_stat(&self) -> bool {
        if !self
            .window
            .lines
            .iter()
            .any(|it| it.at == self.call && it.flow == Flow::Syscall)
        {
            return false;
        }
        let is_wrapper = self.code[self.call + SYSCALL.len()..].starts_with(&ERROR_TEST);
        let (mut reached, mut next) = (vec![(self.call, RAX)], 0);
        while let Some(&(at, register)) = reached.get(next) {
            next += 1;
            // The function before may end with a call that never returns.
            let is_entry = self.window.before(at).all(|it| it.flow == Flow::Call);
            if is_entry && (is_wrapper || register == RDI) {
                return true;
            }
            for line in self.window.before(at) {
                let sources = match line.sets.filter(|it| it.0 == register).map(|it| it.1) {
                    None => [register; 2],
                    Some(Value::Register(other)) => [other; 2],
                    Some(Value::Either(other)) => [register, other],
                    Some(Value::Constant(number)) if CALLS.contains(&number) => return true,
                    Some(Value::Unknown) if is_wrapper => return true,
                    Some(Value::Constant(_) | Value::Unknown) => continue,
                };
                for source in sources {
                    if !reached.contains(&(line.at, source)) {
                        reached.push((line.at, source));
                    }
                }
            }
        }
        false
    }

    fn redirect(&mut self) -> bool {
        self.cover(self.call, &[]) || self.add_by_padding(self.call, &[])
    }

    /// Puts a detour on each path to an instruction, or on none. `rest` leads from there to the call.
    fn cover(&mut self, at: usize, rest: &[LeadStep]) -> bool {
        let (window, count) = (self.window, self.found.len());
        if !window.before(at).all(|line| self.cover_from(line, rest)) {
            self.found.truncate(count);
        }
        self.found.len() > count
    }

    fn cover_from(&mut self, line: &Line, rest: &[LeadStep]) -> bool {
        let kind = match line.flow {
            Flow::Plain => LeadKind::Plain,
            Flow::Relative => LeadKind::Relative,
            Flow::Jump(_) => LeadKind::Jump,
            Flow::Fixed | Flow::Branch(_) | Flow::Call | Flow::Syscall | Flow::End => return false,
        };
        let (at, bytes) = (self.start + line.at as u64, self.code[line.at..line.end].to_vec());
        let lead = [&[LeadStep { at, bytes, kind }], rest].concat();
        self.steps += 1;
        if line.end - line.at >= JUMP_BYTES {
            self.add(lead, None);
            return true;
        }
        self.steps < MAX_STEPS && self.cover(line.at, &lead)
            || line.end - line.at >= 2 && self.add_by_padding(line.at, &lead)
    }

    /// A short instruction has room only for a short jump, to a long one nearby.
    fn add_by_padding(&mut self, at: usize, lead: &[LeadStep]) -> bool {
        let places = self
            .window
            .padding
            .iter()
            .flat_map(|it| (it.start..it.end - (JUMP_BYTES - 1)).step_by(JUMP_BYTES));
        let free = places
            .filter(|place| i8::try_from(*place as i64 - (at as i64 + 2)).is_ok())
            .map(|place| self.start + place as u64)
            .find(|place| self.found.iter().all(|it| it.padding != Some(*place)));
        if free.is_some() {
            self.add(lead.to_vec(), free);
        }
        free.is_some()
    }

    fn add(&mut self, lead: Vec<LeadStep>, padding: Option<u64>) {
        let call = self.start + self.call as u64;
        self.found.push(Detour { lead, call, padding });
    }
}
