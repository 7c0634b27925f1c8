use super::sites::CallSites;
use super::stubs::Stubs;
use super::table::{self, Rule, Table};
use crate::PAGE;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};
use std::os::unix::fs::MetadataExt;

fn search(code: &[u8]) -> CallSites {
    let mut sites = CallSites::default();
    sites.search(code, 0, 0..code.len(), &mut 100).unwrap();
    sites
}

/// Patches a function, and calls it with "/", a buffer and a number. Returns its result, and the numbers in the buffer.
fn run(function: &[u8], number: i64, rules: &[Rule]) -> (i64, (u64, u64)) {
    let mut code = function.to_vec();
    code.resize(32, 0xcc);
    let sites = search(&code);
    assert!(sites.missed.is_empty());
    let all = ProtFlags::READ | ProtFlags::WRITE | ProtFlags::EXEC;
    // SAFETY: the kernel chooses the address.
    let base =
        unsafe { mmap_anonymous(std::ptr::null_mut(), 4 * PAGE as usize, all, MapFlags::PRIVATE) }.unwrap() as u64;
    let [place, shim, table] = [1, 2, 3].map(|page| base + page * PAGE);
    let stubs = Stubs::new(&Vec::from_iter(sites.detours.iter().map(|it| (base, it))), place, shim);
    let parts = [
        (base, code),
        (place, stubs.code),
        (shim, super::code().into()),
        (
            table,
            table::write(&Table {
                rules: rules.into(),
                had_database: false,
            }),
        ),
    ];
    let mut stat = [0u64; 18];
    // SAFETY: all parts lie in the new mapping. The functions keep the calling convention, and write only a `struct stat`.
    let result = unsafe {
        for (address, bytes) in parts.into_iter().chain(stubs.patches) {
            std::ptr::copy(bytes.as_ptr(), address as *mut u8, bytes.len());
        }
        let function: extern "C" fn(*const i8, *mut u64, i64) -> i64 = std::mem::transmute(base as *const u8);
        function(c"/".as_ptr(), stat.as_mut_ptr(), number)
    };
    (result, (stat[0], stat[1]))
}

/// mov rax, rdx; syscall; cmp rax, -4095; ret
const WRAPPER: &[u8] = b"\x48\x89\xd0\x0f\x05\x48\x3d\x01\xf0\xff\xff\xc3";
/// mov rax, rdx; test eax, eax; jnz +0; syscall; cmp rax, -4095; ret
const BRANCHING: &[u8] = b"\x48\x89\xd0\x85\xc0\x75\0\x0f\x05\x48\x3d\x01\xf0\xff\xff\xc3";

#[test]
fn each_form_of_a_call_gets_translated_numbers() {
    let root = std::fs::metadata("/").unwrap();
    let functions: [&[u8]; 6] = [
        // mov eax, 4; syscall; ret
        b"\xb8\x04\0\0\0\x0f\x05\xc3",
        // mov r8d, 6; mov rax, r8; syscall; ret
        b"\x41\xb8\x06\0\0\0\x4c\x89\xc0\x0f\x05\xc3",
        // mov eax, 4; jmp +5; mov eax, 39; syscall; ret
        b"\xb8\x04\0\0\0\xeb\x05\xb8\x27\0\0\0\x0f\x05\xc3",
        // mov eax, 4; lea rdi, [rip + 3]; syscall; ret; "/"
        b"\xb8\x04\0\0\0\x48\x8d\x3d\x03\0\0\0\x0f\x05\xc3/\0",
        WRAPPER,
        BRANCHING,
    ];
    for function in functions {
        let [own, other] = [0, 1].map(|more| Rule::of_file((root.dev(), root.ino() + more), (8, 9)));
        let (device, stat) = (Rule::of_device(root.dev(), 7), |rules: &[Rule]| {
            run(function, libc::SYS_stat, rules)
        });
        assert_eq!(stat(&[other]), (0, (root.dev(), root.ino())), "{function:x?}");
        assert_eq!(stat(&[other, device]), (0, (7, root.ino())), "{function:x?}");
        assert_eq!(stat(&[own, device]), (0, (8, 9)), "{function:x?}");
    }
}

#[test]
fn other_calls_and_errors_pass_through() {
    for function in [WRAPPER, BRANCHING] {
        let rules = [Rule::of_device(0, 7)];
        assert_eq!(
            run(function, libc::SYS_getpid, &rules),
            (std::process::id().into(), (0, 0))
        );
        assert_eq!(run(function, libc::SYS_fstat, &rules), ((-libc::EBADF).into(), (0, 0)));
    }
}

#[test]
fn only_stat_calls_are_found_and_one_without_room_is_told() {
    // mov edx, 4; xor eax, eax; syscall
    assert_eq!(search(b"\xba\x04\0\0\0\x31\xc0\x0f\x05"), CallSites::default());
    // mov eax, 4; mov ecx, 0x50f
    assert_eq!(search(b"\xb8\x04\0\0\0\xb9\x0f\x05\0\0"), CallSites::default());
    assert_eq!(search(BRANCHING).missed, [7]);
}

#[test]
fn a_thread_that_waits_in_another_call_keeps_its_address() {
    let sites = search(b"\xb8\x04\0\0\0\x0f\x05\xc3");
    let stubs = Stubs::new(&[(0x1000, &sites.detours[0])], 0x2000, 0x3000);
    assert_eq!(stubs.twin(0x1005, -1), Some(0x2005));
    assert_eq!(stubs.twin(0x1007, libc::SYS_stat), Some(0x2007));
    assert_eq!(stubs.twin(0x1007, libc::SYS_futex), None);
}

#[test]
fn a_table_is_read_back_unless_the_program_has_spoiled_it() {
    let rules = [
        Rule::of_file((1, 2), (3, 4)),
        Rule {
            magic: 7,
            ..Rule::of_device(5, 6)
        },
    ];
    let written = Table {
        rules: rules.into(),
        had_database: true,
    };
    let mut bytes = table::write(&written);
    assert_eq!(table::read(|length| Some(bytes[..length].into())), Some(written));
    bytes[16..24].fill(0xff);
    assert_eq!(table::read(|length| Some(bytes[..length].into())), None);
}
