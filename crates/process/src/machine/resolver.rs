//! Keeps glibc from saving more registers than it has made room for.
//!
//! The dynamic linker saves the vector registers on the stack when it binds a function at its first call. It computes the
//! size once, at the start of the program. But the mask that it gives to XSAVE names all components that it knows, and the
//! CPU saves those that it has. On a CPU with more of them, that overwrites the caller's stack.
//!
//! So the mask in the linker's code is cut down to the components of the CPU that the program leaves. That changes
//! nothing on this CPU, and the changed page moves with the process.

use crate::space::Space;
use dunlin_sys::vmcopy;
use std::io;

const PROT_EXEC: u32 = 4;
const MAX_CODE_BYTES: u64 = 1 << 20;
/// How far the instruction may be from the load of its mask. Between them, the header of the area is cleared.
const REACH: usize = 96;

/// The masks for XSAVE, XSAVEC and XRSTOR in some code: the offset of each, and its value.
pub fn masks(code: &[u8]) -> impl Iterator<Item = (usize, u32)> {
    // With an operand relative to the stack pointer.
    let is_use = |bytes: &[u8]| matches!(bytes, [0x0f, 0xae, 0x64 | 0x6c, 0x24] | [0x0f, 0xc7, 0x64, 0x24]);
    code.windows(7).enumerate().filter_map(move |(at, bytes)| match *bytes {
        // mov $mask, %eax; xor %edx, %edx. Every mask has SSE and not x87.
        [0xb8, a, b, c, 0, 0x31, 0xd2] if a & 3 == 2 && code[at..].windows(4).take(REACH).any(is_use) => {
            Some((at + 1, u32::from_le_bytes([a, b, c, 0])))
        }
        _ => None,
    })
}

/// Cuts the masks of a process down to these components. The process may run.
pub fn narrow(host: i32, space: &Space, components: u64) -> io::Result<()> {
    let memory = vmcopy::open_mem_writable(host)?;
    for mapping in space.mappings.iter().filter(|m| m.protection & PROT_EXEC != 0) {
        let file = mapping.kind.file().and_then(|file| space.files.get(file as usize));
        let name = file.and_then(|file| file.path.rsplit(|byte| *byte == b'/').next());
        if !mapping.kind.is_copied() || !name.is_some_and(|name| name.starts_with(b"ld-")) {
            continue;
        }
        let mut code = vec![0; (mapping.end - mapping.start).min(MAX_CODE_BYTES) as usize];
        vmcopy::read(&memory, mapping.start, &mut code)?;
        // Only bits that this CPU ignores change, so a thread may execute the instruction meanwhile.
        for (at, mask) in masks(&code).filter(|(_, mask)| u64::from(*mask) & !components != 0) {
            let narrowed = mask & components as u32;
            let address = mapping.start + at as u64;
            vmcopy::overriding(host, || vmcopy::write(&memory, address, &narrowed.to_le_bytes()))?;
        }
    }
    Ok(())
}
