//! Lays out the floating-point and vector registers of a thread for another CPU.
//!
//! ptrace(2) takes an XSAVE area only in the size and the layout of its own machine. Its first 576 bytes are the same
//! everywhere: the registers of x87 and SSE, and a header that tells which components are in use. CPUID tells where the
//! others lie.

use dunlin_sys::cpu::{self, Component};
use std::sync::OnceLock;

/// Where the header has the components that are in use (XSTATE_BV).
const IN_USE_AT: usize = 512;
const FIXED_BYTES: usize = 576;
const X87_AND_SSE: u64 = 3;
/// The component with the rights of protection keys.
pub const PKRU: u8 = 9;
/// The component with the tiles of AMX. The kernel makes room for it when a thread first uses one.
pub const TILES: u8 = 18;
/// The rights with which Linux starts a program: none, but for key 0.
const FIRST_PKRU: u32 = 0x5555_5554;

/// Why registers cannot be given to a thread on a CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Misfit {
    /// The area is not as long as its layout says.
    #[error("its registers are laid out for another CPU")]
    Layout,
    /// The thread has values in registers that the CPU lacks.
    #[error("it uses registers of {}, which the destination's CPU lacks", name(*.0))]
    Lacking(u8),
    /// The kernel takes tiles only for a thread that has used them.
    #[error("it has tiles of AMX loaded")]
    Tiles,
}

/// The layout of this machine.
pub fn here() -> &'static [Component] {
    static LAYOUT: OnceLock<Vec<Component>> = OnceLock::new();
    LAYOUT.get_or_init(cpu::components)
}

fn name(number: u8) -> &'static str {
    match number {
        2 => "AVX",
        3 | 4 => "MPX",
        5..=7 => "AVX-512",
        17 | TILES => "AMX",
        19 => "APX",
        _ => "an unknown extension",
    }
}

/// The length of an area with these components.
pub fn length<'a>(layout: impl IntoIterator<Item = &'a Component>) -> usize {
    let ends = layout
        .into_iter()
        .map(|part| part.offset as usize + part.bytes as usize);
    ends.fold(FIXED_BYTES, usize::max)
}

/// The length of the area in the signal frame of a thread that has not used tiles.
pub fn length_in_frame(layout: &[Component]) -> usize {
    length(layout.iter().filter(|part| part.number != TILES))
}

/// The components of a layout, as bits of XCR0.
pub fn mask(layout: &[Component]) -> u64 {
    layout.iter().fold(X87_AND_SSE, |mask, part| mask | bit(part.number))
}

fn bit(number: u8) -> u64 {
    1u64.checked_shl(number.into()).unwrap_or(0)
}

fn in_use(area: &[u8]) -> u64 {
    let word = area.get(IN_USE_AT..).and_then(<[u8]>::first_chunk);
    word.map_or(0, |word| u64::from_le_bytes(*word))
}

/// The bytes of a component. `None` if it has its initial state: the header says so, or all of them are 0.
pub fn content<'a>(area: &'a [u8], part: &Component) -> Option<&'a [u8]> {
    let bytes = area.get(part.offset as usize..)?.get(..part.bytes as usize)?;
    (in_use(area) & bit(part.number) != 0 && bytes.iter().any(|byte| *byte != 0)).then_some(bytes)
}

/// Converts an area from one layout to another. Components that are new to the thread get their initial state.
pub fn convert(area: &[u8], from: &[Component], to: &[Component]) -> Result<Vec<u8>, Misfit> {
    if area.len() != length(from) {
        return Err(Misfit::Layout);
    }
    let mut converted = vec![0; length(to)];
    converted[..IN_USE_AT].copy_from_slice(&area[..IN_USE_AT]);
    // MXCSR belongs to AVX as much as to SSE.
    let mut used = in_use(area) & X87_AND_SSE | in_use(area) >> 1 & 2;
    let mut put = |place: &Component, bytes: &[u8]| {
        converted[place.offset as usize..][..bytes.len()].copy_from_slice(bytes);
        used |= bit(place.number);
    };
    let place_of = |number| to.iter().find(|place| place.number == number);
    for part in from {
        match (content(area, part), place_of(part.number)) {
            (None, _) => {}
            (Some(_), Some(_)) if part.number == TILES => return Err(Misfit::Tiles),
            (Some(bytes), Some(place)) if place.bytes == part.bytes => put(place, bytes),
            (Some(_), Some(_)) => return Err(Misfit::Layout),
            // A process with memory that a key guards does not move.
            (Some(_), None) if part.number == PKRU => {}
            (Some(_), None) => return Err(Misfit::Lacking(part.number)),
        }
    }
    if let Some(place) = place_of(PKRU).filter(|_| mask(from) & bit(PKRU) == 0) {
        put(place, &FIRST_PKRU.to_le_bytes());
    }
    converted[IN_USE_AT..][..8].copy_from_slice(&used.to_le_bytes());
    Ok(converted)
}

/// Whether two areas of one layout have the same values in all registers.
pub fn is_same(one: &[u8], other: &[u8], layout: &[Component]) -> bool {
    // Between these lies the mask of MXCSR, which describes the CPU. Behind them the kernel describes the area.
    let fixed = [0..28, 32..416];
    fixed.into_iter().all(|part| one.get(part.clone()) == other.get(part))
        && layout.iter().all(|part| content(one, part) == content(other, part))
}
