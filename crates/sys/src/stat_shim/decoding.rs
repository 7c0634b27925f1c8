//! Decodes a piece of machine code into the little that the search for call sites must know.

use std::ops::Range;
use yaxpeax_arch::LengthedInstruction;
use yaxpeax_x86::long_mode::{InstDecoder, Instruction, Opcode, Operand, RegSpec, register_class};

pub(super) const RAX: u8 = 0;
pub(super) const RDI: u8 = 7;
/// Compilers align code to at most so many bytes.
const ALIGNMENT: usize = 32;

/// What an instruction does to the flow of control, and whether it would work at another address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flow {
    /// It works anywhere.
    Plain,
    /// Its last four bytes are the distance of its operand.
    Relative,
    /// It goes on to the next one, and must stay in its place.
    Fixed,
    Jump(usize),
    Branch(usize),
    Call,
    Syscall,
    /// Nothing is known to follow it.
    End,
}

/// What an instruction puts into a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value {
    Constant(i64),
    Register(u8),
    /// The value of a register, or the old one.
    Either(u8),
    Unknown,
}

#[derive(Debug)]
pub(super) struct Line {
    pub at: usize,
    pub end: usize,
    pub flow: Flow,
    pub sets: Option<(u8, Value)>,
    is_filler: bool,
}

impl Line {
    fn goes_on(&self) -> bool {
        !matches!(self.flow, Flow::Jump(_) | Flow::End)
    }

    fn jumps_to(&self, at: usize) -> bool {
        matches!(self.flow, Flow::Jump(to) | Flow::Branch(to) if to == at)
    }
}

/// The instructions of a piece of code.
pub(super) struct Window {
    pub lines: Vec<Line>,
    /// What only aligns the next instruction, and is never executed. It is not among the lines.
    pub padding: Vec<Range<usize>>,
}

impl Window {
    /// The piece may begin within an instruction, because decoding falls into step after a few.
    pub fn decode(code: &[u8], piece: Range<usize>) -> Window {
        let (decoder, mut at, mut lines) = (InstDecoder::default(), piece.start, Vec::new());
        while at < piece.end {
            let line = decoder.decode_slice(&code[at..]).ok().map(|it| line_of(&it, at));
            at = line.as_ref().map_or(at + 1, |it| it.end);
            lines.extend(line);
        }
        let mut padding = Vec::new();
        for (index, last) in lines
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.goes_on() && !it.is_filler)
        {
            let is_dead = |line: &&Line| line.is_filler && !lines.iter().any(|it| it.jumps_to(line.at));
            let dead = lines[index + 1..].iter().take_while(is_dead);
            // A function can begin with a `nop`. None begins with `int3`.
            let border = |it: &Line| {
                last.end
                    .next_multiple_of(if it.goes_on() { ALIGNMENT / 2 } else { ALIGNMENT })
            };
            let ends = dead.filter(|it| it.end <= border(it) && it.end.is_multiple_of(8));
            padding.extend(ends.last().map(|it| last.end..it.end));
        }
        lines.retain(|line| !padding.iter().any(|it| it.contains(&line.at)));
        Window { lines, padding }
    }

    /// The instructions that can be executed just before the one at this offset.
    pub fn before(&self, at: usize) -> impl Iterator<Item = &Line> {
        self.lines
            .iter()
            .filter(move |it| it.end == at && it.goes_on() || it.jumps_to(at))
    }
}

fn line_of(instruction: &Instruction, at: usize) -> Line {
    use Opcode::*;
    let (opcode, end) = (instruction.opcode(), at + instruction.len().to_const() as usize);
    let [first, second] = [0, 1].map(|index| match index < instruction.operand_count() {
        true => instruction.operand(index),
        false => Operand::Nothing,
    });
    let target = constant(&first).map(|distance| end.wrapping_add_signed(distance as isize));
    let is_relative =
        |it: &Operand| matches!(it, Operand::Disp { base, .. } | Operand::MemDeref { base } if *base == RegSpec::RIP);
    let flow = match opcode {
        SYSCALL => Flow::Syscall,
        CALL => Flow::Call,
        JMP => target.map_or(Flow::End, Flow::Jump),
        RETURN | INT | UD2 | HLT => Flow::End,
        _ if opcode.is_jcc() => target.map_or(Flow::End, Flow::Branch),
        MOV | LEA if is_relative(&second) => Flow::Relative,
        _ if is_relative(&first) || is_relative(&second) => Flow::Fixed,
        MOV | MOVSXD | MOVSX | MOVZX | LEA | CDQE | XOR | OR | AND | ADD | SUB | CMP | TEST | PUSH | POP | NOP
        | PXOR | XORPS | MOVAPS | MOVUPS | MOVDQA | MOVDQU | STOS => Flow::Plain,
        _ if opcode.is_cmovcc() => Flow::Plain,
        _ => Flow::Fixed,
    };
    let value = match (opcode, constant(&second), register(&second)) {
        (MOV, Some(number), _) => Value::Constant(number),
        (MOV | MOVSXD, _, Some(source)) => Value::Register(source),
        (XOR, ..) if first == second => Value::Constant(0),
        (_, _, Some(source)) if opcode.is_cmovcc() => Value::Either(source),
        _ => Value::Unknown,
    };
    let written = match opcode {
        CMP | TEST | PUSH | JMP | NOP => None,
        CALL | SYSCALL => Some(RAX),
        _ => register(&first),
    };
    Line {
        at,
        end,
        flow,
        sets: written.map(|it| (it, value)),
        is_filler: opcode == NOP || opcode == INT && end == at + 1,
    }
}

fn register(operand: &Operand) -> Option<u8> {
    match operand {
        Operand::Register { reg } if [register_class::Q, register_class::D].contains(&reg.class()) => Some(reg.num()),
        _ => None,
    }
}

fn constant(operand: &Operand) -> Option<i64> {
    match *operand {
        Operand::ImmediateI8 { imm } => Some(imm.into()),
        Operand::ImmediateI32 { imm } => Some(imm.into()),
        Operand::ImmediateU32 { imm } => Some(imm.into()),
        Operand::ImmediateI64 { imm } => Some(imm),
        _ => None,
    }
}
