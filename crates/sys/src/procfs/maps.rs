//! Parses `maps`, the VmFlags of `smaps`, and the memory policies of `numa_maps`.

use super::{ParseError, parse_error};
use std::collections::BTreeMap;

/// One mapping of an address space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    /// The first address.
    pub start: u64,
    /// The address after the last.
    pub end: u64,
    /// Whether the program may read it.
    pub read: bool,
    /// Whether the program may write to it.
    pub write: bool,
    /// Whether the program may execute it.
    pub execute: bool,
    /// Whether it is shared (MAP_SHARED), not private.
    pub shared: bool,
    /// The offset in the file where the mapping begins.
    pub offset: u64,
    /// The major and minor number of the file's device.
    pub device: (u32, u32),
    /// The file's inode; 0 if there is no file.
    pub inode: u64,
    /// The file's path, a name such as `[heap]`, or nothing. The kernel's escapes are undone.
    pub name: Vec<u8>,
}

/// The two-letter flags of `VmFlags` in proc(5). We add [`KEY`] and [`POLICY`].
pub type VmFlags = Vec<[u8; 2]>;

/// First byte of a flag that we add for a mapping with a protection key. The second byte is the key.
pub const KEY: u8 = b'K';
/// First byte of a flag that we add for a mapping with a memory policy of its own (mbind(2)). The second byte is the
/// policy's mode.
pub const POLICY: u8 = b'P';
/// First byte of a flag that we add for each node of that policy. The second byte is the node's number.
pub const POLICY_NODE: u8 = b'N';

impl Mapping {
    /// The sum of PROT_READ, PROT_WRITE and PROT_EXEC, as mmap(2) takes it.
    pub fn protection(&self) -> u32 {
        u32::from(self.read) | u32::from(self.write) << 1 | u32::from(self.execute) << 2
    }

    /// The size in bytes.
    pub fn length(&self) -> u64 {
        self.end - self.start
    }

    /// Whether the mapping has a file behind it. Shared memory counts as a file.
    pub fn has_file(&self) -> bool {
        self.inode != 0
    }
}

/// Widens a range so that it cuts none of these mappings, even if the last one in it grows meanwhile.
///
/// A change of flags, such as a registration with a userfaultfd, splits a mapping at the ends of its range. mremap(2)
/// then fails with EFAULT, because it takes only one mapping. And a mapping grows in place without any event.
pub fn uncut(mappings: &[Mapping], (start, end): (u64, u64)) -> (u64, u64) {
    const END_OF_USER_SPACE: u64 = 0x7fff_ffff_f000;
    let first = mappings.get(mappings.partition_point(|m| m.end <= start));
    let next = mappings.get(mappings.partition_point(|m| m.start < end));
    (
        first.map_or(start, |m| m.start.min(start)),
        next.map_or(END_OF_USER_SPACE, |m| m.start.min(END_OF_USER_SPACE))
            .max(end),
    )
}

/// Parses a whole `maps` file.
pub fn parse(text: &[u8]) -> Result<Vec<Mapping>, ParseError> {
    text.split(|b| *b == b'\n')
        .filter(|line| !line.is_empty())
        .map(parse_line)
        .collect()
}

/// Parses a whole `smaps` file. Only the mappings and their VmFlags are kept.
pub fn parse_with_flags(text: &[u8]) -> Result<Vec<(Mapping, VmFlags)>, ParseError> {
    let mut all: Vec<(Mapping, VmFlags)> = Vec::new();
    for line in text.split(|b| *b == b'\n').filter(|line| !line.is_empty()) {
        if line[0].is_ascii_uppercase() {
            if let Some(flags) = line.strip_prefix(b"VmFlags:")
                && let Some((_, last)) = all.last_mut()
            {
                last.extend(flags.split(|b| *b == b' ').filter_map(|f| <[u8; 2]>::try_from(f).ok()));
            } else if let Some(key) = line.strip_prefix(b"ProtectionKey:")
                && let Ok(key @ 1..) = String::from_utf8_lossy(key).trim().parse::<u8>()
                && let Some((_, last)) = all.last_mut()
            {
                last.push([KEY, key]);
            }
        } else {
            all.push((parse_line(line)?, Vec::new()));
        }
    }
    Ok(all)
}

/// Adds the memory policies from `numa_maps`. For a mapping without a policy of its own, the kernel prints that of the
/// thread. `plain` finds such a mapping, with which the others are compared. Nodes above 63 are ignored.
pub fn add_policies(all: &mut [(Mapping, VmFlags)], text: &str, plain: impl Fn(&Mapping) -> bool) {
    let policies: BTreeMap<u64, &str> = text.lines().filter_map(policy_line).collect();
    let usual = all.iter().find(|(mapping, _)| plain(mapping));
    let usual = usual
        .and_then(|(mapping, _)| policies.get(&mapping.start))
        .copied()
        .unwrap_or("default");
    for (mapping, flags) in all {
        let own = policies.get(&mapping.start).filter(|policy| **policy != usual);
        flags.extend(own.and_then(|policy| policy_flags(policy)).unwrap_or_default());
    }
}

/// Splits a line into address and policy. The names of some policies contain a space.
fn policy_line(line: &str) -> Option<(u64, &str)> {
    let (address, rest) = line.split_once(' ')?;
    let is_end = |at: usize| {
        let word = rest[at + 1..].split(' ').next().unwrap_or_default();
        !word.starts_with("(many)") && !word.starts_with("interleave")
    };
    let end = rest.match_indices(' ').map(|(at, _)| at).find(|at| is_end(*at));
    Some((
        u64::from_str_radix(address, 16).ok()?,
        &rest[..end.unwrap_or(rest.len())],
    ))
}

/// Parses a policy such as `bind:0-1,3` or `prefer=static:0`. See set_mempolicy(2) for the modes.
fn policy_flags(policy: &str) -> Option<VmFlags> {
    let (name, nodes) = policy.split_once(':').unwrap_or((policy, ""));
    let mode = match name {
        "default" => 0,
        "prefer" => 1,
        "bind" => 2,
        "interleave" => 3,
        "local" => 4,
        "prefer (many)" => 5,
        "weighted interleave" => 6,
        _ => return None,
    };
    let mut flags = vec![[POLICY, mode]];
    for range in nodes.split(',').filter(|range| !range.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (u8, u8) = (first.parse().ok()?, last.parse().ok()?);
        flags.extend((first..=last.min(63)).map(|node| [POLICY_NODE, node]));
    }
    Some(flags)
}

fn parse_line(line: &[u8]) -> Result<Mapping, ParseError> {
    parse_fields(line).ok_or_else(|| parse_error("maps", &String::from_utf8_lossy(line)))
}

fn parse_fields(line: &[u8]) -> Option<Mapping> {
    let mut rest = line;
    let mut field = |separator: u8| {
        let at = rest.iter().position(|b| *b == separator).unwrap_or(rest.len());
        let (field, after) = rest.split_at(at);
        rest = after.get(1..).unwrap_or_default();
        field
    };
    let start = hex(field(b'-'))?;
    let end = hex(field(b' '))?;
    let permissions: [u8; 4] = field(b' ').try_into().ok()?;
    let offset = hex(field(b' '))?;
    let major = hex(field(b':'))? as u32;
    let minor = hex(field(b' '))? as u32;
    let inode = std::str::from_utf8(field(b' ')).ok()?.parse().ok()?;
    let name = rest.iter().position(|b| *b != b' ').map_or(&[][..], |at| &rest[at..]);
    (start < end).then(|| Mapping {
        start,
        end,
        read: permissions[0] == b'r',
        write: permissions[1] == b'w',
        execute: permissions[2] == b'x',
        shared: permissions[3] == b's',
        offset,
        device: (major, minor),
        inode,
        name: unescape(name),
    })
}

fn hex(digits: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

/// In a path, the kernel writes a newline as `\012` and escapes nothing else (seq_file's mangle_path with "\n").
fn unescape(name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(name.len());
    let mut rest = name;
    while let Some(at) = rest.windows(4).position(|w| w == b"\\012") {
        plain.extend_from_slice(&rest[..at]);
        plain.push(b'\n');
        rest = &rest[at + 4..];
    }
    plain.extend_from_slice(rest);
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_of_every_kind_are_parsed() {
        let text = b"\
55d0a0000000-55d0a0002000 r--p 00000000 fe:00 1234                       /usr/bin/a b\n\
7ffd1000-7ffd3000 rw-p 00000000 00:00 0                          [stack]\n\
7f0000000000-7f0000001000 ---s 00001000 00:01 99\n";
        let maps = parse(text).unwrap();
        assert_eq!(maps[0].name, b"/usr/bin/a b");
        assert_eq!(maps[0].device, (0xfe, 0));
        assert_eq!(maps[1].name, b"[stack]");
        assert!(!maps[1].has_file());
        assert!(maps[2].shared && maps[2].has_file() && !maps[2].read && maps[2].name.is_empty());
    }

    #[test]
    fn flags_belong_to_the_mapping_before_them() {
        let text = b"\
1000-2000 rw-p 00000000 00:00 0 \nRss: 4 kB\nVmFlags: rd wr mr mw me ac sd \n\
3000-4000 r--p 00000000 00:00 0 \nProtectionKey:         3\nVmFlags: rd mr dd\n";
        let all = parse_with_flags(text).unwrap();
        assert!(all[0].1.contains(b"ac"));
        assert_eq!(all[1].1, vec![[KEY, 3], *b"rd", *b"mr", *b"dd"]);
    }

    #[test]
    fn a_mappings_own_policy_is_told_from_the_threads() {
        let maps = b"1000-2000 rw-p 0 00:00 0\n3000-4000 rw-p 0 00:00 0\n5000-6000 rw-p 0 00:00 0\n";
        let mut all: Vec<_> = parse(maps).unwrap().into_iter().map(|m| (m, VmFlags::new())).collect();
        let text = "1000 prefer (many):0 anon=1 dirty=1\n3000 bind:0-1,3 heap anon=2\n5000 prefer (many):0\n";
        add_policies(&mut all, text, |m| m.start == 0x5000);
        assert!(all[0].1.is_empty() && all[2].1.is_empty());
        assert_eq!(
            all[1].1,
            [[POLICY, 2], [POLICY_NODE, 0], [POLICY_NODE, 1], [POLICY_NODE, 3]]
        );
    }

    #[test]
    fn an_error_names_the_bad_line() {
        assert!(parse(b"what\n").unwrap_err().to_string().contains("what"));
        assert!(parse(b"2000-1000 rw-p 0 00:00 0\n").is_err());
    }

    #[test]
    fn own_maps_parse() {
        let maps = parse(&std::fs::read("/proc/self/maps").unwrap()).unwrap();
        assert!(maps.iter().any(|m| m.name == b"[vdso]"));
        let smaps = parse_with_flags(&std::fs::read("/proc/self/smaps").unwrap()).unwrap();
        assert!(smaps.iter().all(|(_, flags)| !flags.is_empty()));
    }
}
