//! Leads the calls of a program from the vDSO that it knows into that of another kernel. See vdso(7).
//!
//! A program keeps the addresses of the vDSO's functions, and its dynamic linker goes on reading the ELF tables there.
//! But that code fits only the data pages of its own kernel build. So on another kernel, a *bridge* takes the place of
//! code and data: a copy of the old vDSO, in which each function is a jump to the new one's. The new vDSO lies elsewhere.

use dunlin_sys::PAGE;
use dunlin_sys::procfs::{ProcDir, maps};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// The most that code or data of a vDSO may take. Linux has 8 KiB of code and 24 KiB of data.
pub const MAX_BYTES: u64 = 128 << 10;
const GETRANDOM: &str = "__vdso_getrandom";
const JUMP_BYTES: usize = 12;
/// `__vdso_getrandom` for a kernel without it. The caller asks for the size of a state with -1 as the fifth argument.
const GETRANDOM_BY_CALL: &[u8] = &[
    0x49, 0xff, 0xc0, // inc %r8
    0x74, 0x08, // jz 1f
    0xb8, 0x3e, 0x01, 0x00, 0x00, // mov $SYS_getrandom, %eax
    0x0f, 0x05, // syscall
    0xc3, // ret
    0x6a, 0xda, // 1: push $-ENOSYS
    0x58, // pop %rax
    0xc3, // ret
];

/// A vDSO and its place in a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vdso {
    /// The address of its data pages. The code follows them.
    pub start: u64,
    /// The length of the data pages.
    pub data_bytes: u64,
    /// The code, an ELF file.
    #[serde(with = "dunlin_proto::bytes")]
    pub image: Vec<u8>,
}

/// Why there is no bridge between two vDSOs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoBridge {
    /// The image or its place is not as Linux makes them.
    #[error("the program has changed its vDSO, or that is of an unknown form")]
    Form,
    /// The program may call a function that the new kernel does not offer.
    #[error("the destination's kernel lacks the function {0}")]
    Lacking(String),
}

/// The vDSO of this process. Its image is that of every process of this machine.
pub fn here() -> io::Result<&'static Vdso> {
    static HERE: OnceLock<Vdso> = OnceLock::new();
    if let Some(vdso) = HERE.get() {
        return Ok(vdso);
    }
    let own = ProcDir::own();
    let mappings = maps::parse(&own.bytes("maps")?)?;
    let vdso = Vdso::read(&File::open(own.path("mem"))?, &mappings)?;
    let vdso = vdso.ok_or_else(|| io::Error::other("this kernel's vDSO is of an unknown form"))?;
    Ok(HERE.get_or_init(|| vdso))
}

/// Whether a mapping is the code or the data of the kernel's vDSO.
pub fn is_part(mapping: &maps::Mapping) -> bool {
    mapping.name == b"[vdso]" || mapping.name.starts_with(b"[vvar")
}

/// Whether this kernel has MAP_DROPPABLE. It came to Linux together with the only function that needs it.
pub fn has_droppable() -> bool {
    static HAS: OnceLock<bool> = OnceLock::new();
    let functions = || here().ok().and_then(Vdso::functions);
    *HAS.get_or_init(|| functions().is_none_or(|all| all.contains_key(GETRANDOM)))
}

impl Vdso {
    /// Reads the kernel's vDSO in a process. `None` if its data pages do not lie right below its code.
    pub fn read<'a>(memory: &File, mappings: impl IntoIterator<Item = &'a maps::Mapping>) -> io::Result<Option<Vdso>> {
        let parts: Vec<&maps::Mapping> = mappings.into_iter().filter(|m| is_part(m)).collect();
        let is_whole = parts.windows(2).all(|pair| pair[0].end == pair[1].start);
        match parts[..] {
            [first, .., code] if is_whole && code.name == b"[vdso]" && code.length() <= MAX_BYTES => {
                let mut image = vec![0; code.length() as usize];
                memory.read_exact_at(&mut image, code.start)?;
                Ok(Some(Vdso {
                    start: first.start,
                    data_bytes: code.start - first.start,
                    image,
                }))
            }
            _ => Ok(None),
        }
    }

    /// Whether it is whole pages of a sensible number. Check this for one that a peer or a user has made.
    pub fn is_sound(&self) -> bool {
        let is_length = |bytes: u64| bytes.is_multiple_of(PAGE) && (PAGE..=MAX_BYTES).contains(&bytes);
        let is_place = self.start.is_multiple_of(PAGE) && self.start < 1 << 56;
        is_place && is_length(self.data_bytes) && is_length(self.image.len() as u64)
    }

    /// The addresses of data and code, from the first to one past the last.
    pub fn range(&self) -> (u64, u64) {
        (self.start, self.start + self.data_bytes + self.image.len() as u64)
    }

    /// The hash of the code.
    pub fn hash(&self) -> [u8; 32] {
        *blake3::hash(&self.image).as_bytes()
    }

    /// The offsets of the functions in the image, by name. `None` if it is no ELF file with symbols. See elf(5).
    pub fn functions(&self) -> Option<BTreeMap<String, usize>> {
        const SHT_DYNSYM: usize = 11;
        const GLOBAL_FUNCTION: usize = 0x12;
        const SECTION_BYTES: usize = 64;
        const SYMBOL_BYTES: usize = 24;
        let image = &self.image;
        let number = |bytes: &[u8], at: usize, length: usize| {
            let digits = bytes.get(at..at + length)?.iter().rev();
            Some(digits.fold(0, |number, byte| number << 8 | usize::from(*byte)))
        };
        let sections = image
            .get(number(image, 40, 8)?..)?
            .as_chunks::<SECTION_BYTES>()
            .0
            .iter();
        let sections: Vec<&[u8]> = sections
            .take(number(image, 60, 2)?)
            .map(|section| &section[..])
            .collect();
        let content = |section: &[u8]| image.get(number(section, 24, 8)?..)?.get(..number(section, 32, 8)?);
        let symbols = sections.iter().find(|s| number(s, 4, 4) == Some(SHT_DYNSYM))?;
        let names = content(sections.get(number(symbols, 40, 4)?)?)?;
        let mut functions = BTreeMap::new();
        // The weak symbols are other names of the same functions. A vDSO is linked at address 0.
        for symbol in content(symbols)?.as_chunks::<SYMBOL_BYTES>().0 {
            if number(symbol, 4, 1)? == GLOBAL_FUNCTION {
                let name = names.get(number(symbol, 0, 4)?..)?.split(|byte| *byte == 0).next()?;
                functions.insert(String::from_utf8_lossy(name).into_owned(), number(symbol, 8, 8)?);
            }
        }
        Some(functions)
    }

    /// The content of a bridge from this vDSO to functions at the addresses that `target` tells.
    ///
    /// The data pages are empty. Old code that still runs finds no clock source in them, and asks the kernel.
    pub fn bridge(&self, target: impl Fn(&str) -> Option<u64>) -> Result<Vec<u8>, NoBridge> {
        let functions = self.functions().filter(|_| self.is_sound()).ok_or(NoBridge::Form)?;
        let data_bytes = self.data_bytes as usize;
        let mut bridge = [&vec![0; data_bytes][..], &self.image].concat();
        for (name, offset) in &functions {
            let to = match target(name) {
                Some(address) => address,
                None if name == GETRANDOM => {
                    let at = data_bytes - GETRANDOM_BY_CALL.len();
                    bridge[at..data_bytes].copy_from_slice(GETRANDOM_BY_CALL);
                    self.start + at as u64
                }
                None if needs_no_data(name) => continue,
                None => return Err(NoBridge::Lacking(name.clone())),
            };
            let is_in_the_way = |other: &usize| other > offset && other - offset < JUMP_BYTES;
            let place = bridge[data_bytes..].get_mut(*offset..);
            let place = place.and_then(|rest| rest.get_mut(..JUMP_BYTES));
            let place = place.filter(|_| !functions.values().any(is_in_the_way));
            // movabs $to, %rax; jmp *%rax. No function of the vDSO has an argument in that register.
            let jump = [&[0x48, 0xb8][..], &to.to_le_bytes(), &[0xff, 0xe0]].concat();
            place.ok_or(NoBridge::Form)?.copy_from_slice(&jump);
        }
        Ok(bridge)
    }
}

/// Whether the old code of a function works without the kernel's data pages.
fn needs_no_data(name: &str) -> bool {
    name == "__vdso_sgx_enter_enclave" || name.starts_with("__vdso_futex_robust_list")
}
