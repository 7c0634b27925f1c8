//! The pure parts of a move between unlike machines: layouts of registers, bridges, signal frames and hidden features.

use dunlin_process::labels::is_unconfined;
use dunlin_process::machine::hiding::{Hidden, cpuinfo_without};
use dunlin_process::machine::vdso::{self, NoBridge, Vdso};
use dunlin_process::machine::xsave::{self, Misfit, convert};
use dunlin_process::machine::{self, frames, resolver};
use dunlin_sys::cpu::{Component, FEATURES, Feature};

const fn part(number: u8, offset: u32, bytes: u32) -> Component {
    Component { number, offset, bytes }
}

const AVX: Component = part(2, 576, 256);
const HASWELL: &[Component] = &[AVX];
const ZEN_4: &[Component] = &[
    AVX,
    part(5, 832, 64),
    part(6, 896, 512),
    part(7, 1408, 1024),
    part(9, 2432, 8),
];
const SAPPHIRE_RAPIDS: &[Component] = &[
    AVX,
    part(5, 1088, 64),
    part(6, 1152, 512),
    part(7, 1664, 1024),
    part(9, 2688, 8),
    part(17, 2752, 64),
    part(18, 2816, 8192),
];

/// An area in which each byte of a used component is its number.
fn area(layout: &[Component], used: &[u8]) -> Vec<u8> {
    let mut area = vec![0; xsave::length(layout)];
    area[..416].fill(1);
    for part in layout.iter().filter(|part| used.contains(&part.number)) {
        area[part.offset as usize..][..part.bytes as usize].fill(part.number);
    }
    let bits = used.iter().fold(3u64, |bits, number| bits | 1 << number);
    area[512..520].copy_from_slice(&bits.to_le_bytes());
    area
}

#[test]
fn registers_keep_their_values_in_another_vendors_layout() {
    let used = [2, 5, 7, 9];
    let (amd, intel) = (area(ZEN_4, &used), area(SAPPHIRE_RAPIDS, &used));
    assert_eq!(intel.len(), 11_008);
    assert_eq!(convert(&amd, ZEN_4, SAPPHIRE_RAPIDS).as_ref(), Ok(&intel));
    assert_eq!(convert(&intel, SAPPHIRE_RAPIDS, ZEN_4), Ok(amd));
}

#[test]
fn registers_go_to_a_newer_cpu_and_back() {
    let old = area(HASWELL, &[2]);
    let new = convert(&old, HASWELL, ZEN_4).unwrap();
    assert_eq!(new[2432..2436], 0x5555_5554u32.to_le_bytes(), "no key is open");
    assert_eq!(convert(&new, ZEN_4, HASWELL), Ok(old));
}

#[test]
fn registers_that_cannot_be_given_are_named() {
    assert_eq!(convert(&area(ZEN_4, &[7]), ZEN_4, HASWELL), Err(Misfit::Lacking(7)));
    let tiles = area(SAPPHIRE_RAPIDS, &[17, 18]);
    assert_eq!(convert(&tiles, SAPPHIRE_RAPIDS, SAPPHIRE_RAPIDS), Err(Misfit::Tiles));
    assert_eq!(convert(&[0; 100], HASWELL, HASWELL), Err(Misfit::Layout));
    let wild = [part(200, 576, 256)];
    assert!(convert(&area(HASWELL, &[2]), &wild, HASWELL).is_ok());
}

#[test]
fn the_features_of_this_cpu_are_those_that_the_kernel_shows() {
    let flags = dunlin_sys::inspect::cpu_flags();
    for name in [
        "pni", "ssse3", "sse4_2", "avx", "avx2", "bmi2", "aes", "avx512f", "ospke", "xsavec", "abm",
    ] {
        let has = |all: &[String]| all.iter().any(|one| one == name);
        assert_eq!(has(machine::features()), has(&flags), "{name}");
    }
    assert!(
        FEATURES
            .iter()
            .all(|f| Feature::named(f.name).is_some_and(|first| (first.word, first.bit) == (f.word, f.bit)))
    );
}

#[test]
fn each_function_of_a_bridge_jumps_to_its_namesake() {
    let old = vdso::here().unwrap();
    let functions = old.functions().unwrap();
    assert!(functions.contains_key("__vdso_clock_gettime") && functions.contains_key("__vdso_time"));
    let target = |name: &str| 0x7000_0000_0000 + name.bytes().map(u64::from).sum::<u64>();
    let bridge = old.bridge(|name| Some(target(name))).unwrap();
    let (data, code) = bridge.split_at(old.data_bytes as usize);
    assert!(data.iter().all(|byte| *byte == 0));
    for (name, offset) in &functions {
        assert_eq!(code[offset + 2..][..8], target(name).to_le_bytes(), "{name}");
    }
    let copy = Vdso {
        image: code.to_vec(),
        ..old.clone()
    };
    assert_eq!(copy.functions(), Some(functions), "the tables stay");
}

#[test]
fn a_function_that_the_new_kernel_lacks_is_replaced_or_named() {
    let old = vdso::here().unwrap();
    let without = |lacking: &str| old.bridge(|name| (name != lacking).then_some(1 << 40));
    assert!(without("__vdso_getrandom").is_ok());
    assert_eq!(without("__vdso_time"), Err(NoBridge::Lacking("__vdso_time".into())));
}

#[test]
fn no_damage_to_a_vdso_is_a_panic() {
    let mut vdso = vdso::here().unwrap().clone();
    let mut refused = 0;
    for at in 0..vdso.image.len() {
        let byte = std::mem::replace(&mut vdso.image[at], 0xff);
        refused += usize::from(vdso.bridge(|_| Some(0)).is_err());
        vdso.image[at] = byte;
    }
    assert!(refused > 0);
}

const SP: u64 = 0x7000_0000;

/// A stack with one frame, which has this area. `alternate` is the alternate stack that the frame names.
fn stack(area: &[u8], alternate: (u64, u64)) -> Vec<u8> {
    let (at, area_at) = (1080, 1536);
    let mut stack = vec![0; 8192];
    stack[area_at..][..area.len()].copy_from_slice(area);
    let words = [
        (24, alternate.0),
        (40, alternate.1),
        (168, 0x9000),
        (176, 0x1234),
        (192, 0x33),
        (232, SP + 1536),
    ];
    for (offset, word) in words {
        stack[at + offset..][..8].copy_from_slice(&u64::to_le_bytes(word));
    }
    for (offset, half) in [(464, 0x4650_5853), (480, area.len() as u32), (area.len(), 0x4650_5845)] {
        stack[area_at + offset..][..4].copy_from_slice(&u32::to_le_bytes(half));
    }
    stack
}

#[test]
fn a_frame_fits_unless_registers_would_be_lost() {
    let fits = |from, used: &[u8], to| {
        let stack = stack(&area(from, used)[..xsave::length_in_frame(from)], (0, 0));
        let found: Vec<_> = frames::find(&stack, SP).collect();
        assert!(matches!(found[..], [frames::Frame { rip: 0x1234, .. }]));
        found[0].fits(from, to)
    };
    assert!(fits(ZEN_4, &[2, 7, 9], ZEN_4));
    assert!(fits(HASWELL, &[], ZEN_4) && fits(ZEN_4, &[9], HASWELL));
    assert!(!fits(HASWELL, &[2], ZEN_4) && !fits(ZEN_4, &[2], HASWELL));
    assert!(
        !fits(ZEN_4, &[9], SAPPHIRE_RAPIDS),
        "the keys would be read behind the frame"
    );
}

#[test]
fn a_frame_on_an_alternate_stack_counts_only_for_a_thread_on_it() {
    let area = area(HASWELL, &[]);
    let own = stack(&area, (SP, 8192));
    assert_eq!(frames::find(&own, SP).next().unwrap().other_stack, Some(0x9000));
    assert_eq!(frames::find(&stack(&area, (SP + 512, 4096)), SP).count(), 0);
}

#[test]
fn the_masks_of_this_machines_dynamic_linker_are_found() {
    let code = std::fs::read("/lib64/ld-linux-x86-64.so.2").unwrap();
    let masks: Vec<u32> = resolver::masks(&code).map(|(_, mask)| mask).collect();
    // XSAVE and XSAVEC, each with its XRSTOR.
    assert!(
        masks.len() >= 4 && masks.iter().all(|mask| mask & 0xff == 0xee),
        "{masks:x?}"
    );
}

#[test]
fn a_hidden_feature_takes_its_extensions_along() {
    let present = ["avx", "avx2", "avx512f", "avx512vl", "bmi2"].map(String::from);
    let hidden = Hidden::new(&["avx2", "amx_tile"], &present);
    assert_eq!(hidden.names(), ["avx2", "avx512f", "avx512vl"]);
    let mut environment = vec![b"GLIBC_TUNABLES=glibc.cpu.hwcaps=-RTM:glibc.malloc.check=1".to_vec()];
    hidden.add_to(&mut environment);
    let wanted = [
        "GLIBC_TUNABLES=glibc.malloc.check=1:glibc.cpu.hwcaps=-AVX2,-AVX512F,-AVX512VL,-RTM",
        "GODEBUG=cpu.avx2=off,cpu.avx512f=off,cpu.avx512vl=off",
        "OPENSSL_ia32cap=~0x0:~0x80010020",
        "DUNLIN_HIDDEN_CPU_FEATURES=avx2,avx512f,avx512vl",
    ];
    assert_eq!(environment, wanted.map(str::as_bytes));
    let text = "flags\t\t: avx avx2 pku ospke\nbugs\t\t: avx2\n";
    assert_eq!(
        cpuinfo_without(text, &["avx2", "ospke"]),
        "flags\t\t: avx\nbugs\t\t: avx2\n"
    );
}

#[test]
fn only_the_labels_of_free_tasks_are_unconfined() {
    for free in ["unconfined", "kernel", "system_u:system_r:unconfined_service_t:s0"] {
        assert!(is_unconfined(free), "{free}");
    }
    let confined = [
        "redis (enforce)",
        "a:b:unconfined_t:c (complain)",
        "system_u:system_r:httpd_t:s0",
    ];
    assert!(!confined.into_iter().any(is_unconfined));
}
