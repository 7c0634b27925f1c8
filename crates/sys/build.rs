//! Compiles the BPF programs (bpf/*.bpf.c) with clang, and turns each object file into an `Object` of src/bpf/object.rs.
//!
//! The ELF files are parsed here, so that no daemon has to do that when it starts.

use aya_obj::{Map, Object};
use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCES: [&str; 6] = ["steer", "porter", "fields", "memory", "localhost", "ranges"];

/// The constant that stands for an object's first map, as in src/bpf/object.rs.
const FIRST_MAP: i32 = 0x7d10_0000;

fn main() {
    println!("cargo::rerun-if-changed=bpf");
    println!("cargo::rerun-if-env-changed=CLANG");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));

    for source in SOURCES {
        let elf = out.join(format!("{source}.bpf.o"));
        compile(source, &elf);

        let bytes = fs::read(&elf).expect("clang has written it");
        let object = Object::parse(&bytes).expect("clang writes valid objects");
        fs::write(out.join(format!("{source}.rs")), expression(object)).expect("OUT_DIR is writable");
    }
}

fn compile(source: &str, elf: &Path) {
    let clang = std::env::var_os("CLANG").unwrap_or_else(|| "clang".into());
    let mut compile = Command::new(&clang);
    compile.args([
        "-target",
        "bpf",
        "-mcpu=v3",
        "-O2",
        "-g",
        "-Wall",
        "-Werror",
        "-Wno-unused-function",
    ]);
    // Where Debian keeps asm/types.h, which the kernel's headers include; clang looks there only for its own target.
    compile.arg(format!("-I/usr/include/{}-linux-gnu", std::env::consts::ARCH));
    compile.args(["-c", &format!("bpf/{source}.bpf.c"), "-o"]).arg(elf);

    match compile.status() {
        Ok(status) if status.success() => {}
        Ok(status) => panic!("{compile:?}: {status}\nhint: it needs clang 14 or later and linux-libc-dev"),
        Err(e) => panic!(
            "{}: {e}\nhint: apt-get install clang linux-libc-dev, or set CLANG; scripts/prepare does it",
            clang.display()
        ),
    }
}

/// The Rust source of an object. Its maps and programs are sorted by name, so that each build gives the same.
fn expression(mut object: Object) -> String {
    // The parser also offers each section of constants as a map. No program may read one, or the relocation fails.
    let mut maps = BTreeMap::from_iter(std::mem::take(&mut object.maps));
    maps.retain(|_, map| matches!(map, Map::Btf(_)));

    let places = maps.iter().zip(FIRST_MAP..);
    let places = places.map(|((name, map), place)| (name.as_str(), place, map));
    object
        .relocate_maps(places, &HashSet::new())
        .expect("the object defines its maps");

    let mut source = String::from("crate::bpf::Object { maps: &[\n");
    for (name, map) in &maps {
        let definition = [
            map.map_type(),
            map.key_size(),
            map.value_size(),
            map.max_entries(),
            map.map_flags(),
        ];
        source += &format!("({name:?}, {definition:?}),\n");
    }

    source += "], programs: &[\n";
    for (name, program) in BTreeMap::from_iter(&object.programs) {
        let instructions = &object.functions[&program.function_key()].instructions;
        let bytes = Vec::from_iter(instructions.iter().flat_map(encode));
        source += &format!("({name:?}, b\"{}\"),\n", bytes.escape_ascii());
    }
    source + "] }"
}

/// An instruction in the kernel's layout.
fn encode(instruction: &aya_obj::generated::bpf_insn) -> Vec<u8> {
    let registers = instruction.dst_reg() | instruction.src_reg() << 4;
    let offset = instruction.off.to_le_bytes();
    let immediate = instruction.imm.to_le_bytes();
    [&[instruction.code, registers][..], &offset, &immediate].concat()
}
