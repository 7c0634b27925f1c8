use super::{shim, sites};

const START: u64 = 0x7000_0000;
/// `xor sil, 0x86; mov eax, 202; syscall`
const LOCK: &[u8] = b"\x40\x80\xf6\x86\xb8\xca\0\0\0\x0f\x05";
/// `mov esi, 7; mov eax, 202; xor edx, edx; syscall`
const UNLOCK: &[u8] = b"\xbe\x07\0\0\0\xb8\xca\0\0\0\x31\xd2\x0f\x05";
/// `mov esi, 1; mov eax, 202; syscall`
const WAKE: &[u8] = b"\xbe\x01\0\0\0\xb8\xca\0\0\0\x0f\x05";

#[test]
fn the_next_daemon_finds_the_same_sites_after_each_write() {
    let (mut code, shim) = ([LOCK, WAKE, UNLOCK].concat(), START - 0x5000);
    let mut expected = sites::find(&code, START).unwrap();
    assert_eq!(expected.len(), 2);
    for (index, at) in [4, 28].into_iter().enumerate() {
        let detour = shim::detour(shim, index, &expected[index]);
        code[at..at + detour.len()].copy_from_slice(&detour);
        expected[index].shim = Some(shim);
        assert_eq!(sites::find(&code, START).unwrap(), expected);
    }
}

#[test]
fn code_with_an_unknown_or_missing_site_is_not_recognized() {
    // mov eax, 202; mov esi, 8; syscall
    let unknown = b"\xb8\xca\0\0\0\xbe\x08\0\0\0\x0f\x05";
    assert_eq!(sites::find(&[LOCK, UNLOCK, unknown].concat(), START), None);
    assert_eq!(sites::find(&[LOCK, WAKE].concat(), START), None);
}
