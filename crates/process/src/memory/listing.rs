//! Lists mappings with their flags, in a time that does not grow with the memory.
//!
//! Only `smaps` names the flags, and reading it walks all page tables. A BPF iterator gives them as numbers, whose bits differ
//! between kernels. So the names of each number are learned from `smaps`, once in a move.

use super::space;
use dunlin_sys::bpf::fields::{RawMapping, raw_mappings};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping, VmFlags};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock, Mutex};

/// Mappings with their flags, in the order of their addresses.
pub type Listing = Vec<(Mapping, VmFlags)>;

/// VM_UFFD_WP, or `uw`. It is left out, because the move's own tracking of writes sets it after the plan. Each freeze would need
/// `smaps` otherwise.
const TRACKED: u64 = 0x1000;

/// The flags that a program can set and clear again while `smaps` is read, with their bits in the kernel's `mm.h`. A kernel with
/// other bits only makes each list of such a mapping need `smaps`.
const REVERSIBLE: [(&[u8; 2], u32); 10] = [
    (b"lo", 13),
    (b"sr", 15),
    (b"rr", 16),
    (b"dc", 17),
    (b"lf", 19),
    (b"wf", 25),
    (b"dd", 26),
    (b"hg", 29),
    (b"nh", 30),
    (b"mg", 31),
];

static HAS_ONE_NODE: LazyLock<bool> =
    LazyLock::new(|| std::fs::read("/sys/devices/system/node/online").is_ok_and(|it| it == b"0\n"));

/// Knows the names of flags. Its clones share them.
#[derive(Clone, Default)]
pub struct Lister {
    names: Arc<Mutex<BTreeMap<u64, VmFlags>>>,
    /// The numbers that each process had at the start of its last list.
    listed: Arc<Mutex<BTreeMap<i32, Vec<u64>>>>,
}

impl Lister {
    /// Like [`space::listing`]. `now` is the content of the process's `maps`.
    pub fn list(&self, host: i32, now: &[Mapping]) -> io::Result<Listing> {
        let before = raw_mappings(host).ok();
        lock(&self.listed).extend(before.as_ref().map(|raw| (host, numbers(raw))));
        if let Some(all) = before.as_ref().and_then(|raw| self.name(now, raw)) {
            return Ok(all);
        }
        let all = space::listing(&ProcDir::process(host))?;
        if let Some(before) = before {
            // The numbers may return to those of `before`, and would then vouch for this list.
            if all
                .iter()
                .any(|(mapping, flags)| number_of(mapping, &before).is_some_and(|it| !agrees(it, flags)))
            {
                lock(&self.listed).insert(host, Vec::new());
            }
            self.learn(&all, &before, &raw_mappings(host).unwrap_or_default());
        }
        Ok(all)
    }

    /// The same, but `None` if each list of this process needs `smaps`. Otherwise only a new combination of flags does.
    pub fn list_by_numbers(&self, host: i32, now: &[Mapping]) -> io::Result<Option<Listing>> {
        let Ok(raw) = raw_mappings(host) else { return Ok(None) };
        match self.name(now, &raw) {
            Some(all) => Ok(Some(all)),
            None if raw.iter().any(|it| it.has_policy) || now.iter().any(may_have_policy) => Ok(None),
            None => self.list(host, now).map(Some),
        }
    }

    /// Whether a process has other flags than in its last list. `maps` does not show advice for a whole mapping.
    /// `None` if the kernel gives no numbers.
    pub fn has_new_flags(&self, host: i32) -> Option<bool> {
        let now = numbers(&raw_mappings(host).ok()?);
        Some(lock(&self.listed).get(&host).is_some_and(|then| *then != now))
    }

    fn name(&self, now: &[Mapping], raw: &[RawMapping]) -> Option<Listing> {
        let (names, mut raw) = (lock(&self.names).clone(), raw.iter());
        let flags = |mapping: &Mapping| {
            // That page is no part of the address space.
            if mapping.name == b"[vsyscall]" {
                return Some((mapping.clone(), VmFlags::new()));
            }
            let raw = raw.next().filter(|it| is_of(it, mapping))?;
            Some((
                mapping.clone(),
                names.get(&number(raw)).filter(|_| !may_have_policy(mapping))?.clone(),
            ))
        };
        let is_ordered = now.windows(2).all(|pair| pair[0].end <= pair[1].start);
        now.iter().map(flags).collect::<Option<_>>().filter(|_| is_ordered)
    }

    /// The program may run. So only those mappings count that were the same before, while and after `smaps` was read.
    fn learn(&self, all: &Listing, before: &[RawMapping], after: &[RawMapping]) {
        let mut found = BTreeMap::new();
        for (mapping, flags) in all {
            let is_steady = |it: &u64| number_of(mapping, after) == Some(*it) && agrees(*it, flags);
            let Some(number) = number_of(mapping, before).filter(is_steady) else {
                continue;
            };
            let flags = VmFlags::from_iter(flags.iter().copied().filter(|it| it != b"uw"));
            if flags.iter().any(|it| it[0] == maps::POLICY) || *found.entry(number).or_insert(flags.clone()) != flags {
                return;
            }
        }
        lock(&self.names).extend(found);
    }
}

/// Lists the mappings of a stopped process without `smaps`. Their advice comes from the numbers, and other flags from an `earlier` list.
pub fn relist(host: i32, now: Vec<Mapping>, earlier: &Listing) -> Listing {
    let (mut all, raw) = (space::relisting(now, earlier), raw_mappings(host).unwrap_or_default());
    for (mapping, flags) in &mut all {
        let Ok(at) = raw.binary_search_by_key(&mapping.start, |it| it.start) else {
            continue;
        };
        for (name, bit) in REVERSIBLE {
            match (flags.contains(name), raw[at].flags >> bit & 1 == 1) {
                (false, true) => flags.push(*name),
                (true, false) => flags.retain(|it| it != name),
                (true, true) | (false, false) => {}
            }
        }
    }
    all
}

fn numbers(raw: &[RawMapping]) -> Vec<u64> {
    raw.iter().map(number).collect()
}

fn number_of(mapping: &Mapping, raw: &[RawMapping]) -> Option<u64> {
    let at = raw.binary_search_by_key(&mapping.start, |it| it.start).ok()?;
    is_of(&raw[at], mapping).then_some(number(&raw[at]))
}

fn agrees(number: u64, flags: &VmFlags) -> bool {
    REVERSIBLE
        .iter()
        .all(|(name, bit)| flags.contains(*name) == (number >> bit & 1 == 1))
}

fn number(raw: &RawMapping) -> u64 {
    raw.flags & !TRACKED
}

/// Only `numa_maps` shows a policy that another process has given to shared memory.
fn may_have_policy(mapping: &Mapping) -> bool {
    !*HAS_ONE_NODE && mapping.shared && super::shared::Memory::of(mapping).is_some()
}

/// Whether both show one mapping, which has no memory policy. The lowest bits of the flags are its protection.
fn is_of(raw: &RawMapping, mapping: &Mapping) -> bool {
    (raw.start, raw.end, raw.flags & 7) == (mapping.start, mapping.end, u64::from(mapping.protection()))
        && !raw.has_policy
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    #[test]
    fn advice_that_comes_and_goes_while_smaps_is_read_is_not_learned() {
        let script = "import mmap, os\nm = mmap.mmap(-1, 8192, mmap.MAP_PRIVATE, 7)\n\
                      for it in mmap.MADV_DONTFORK, mmap.MADV_DOFORK, 0: os.write(1, b'.'); os.read(0, 1); m.madvise(it)";
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", script]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (host, lister) = (child.id() as i32, Lister::default());
        let [before, during, after] = [0, 1, 2].map(|_| {
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            let seen = (
                raw_mappings(host).unwrap(),
                space::listing(&ProcDir::process(host)).unwrap(),
            );
            child.stdin.as_mut().unwrap().write_all(b".").unwrap();
            seen
        });
        child.wait().unwrap();
        let now = Vec::from_iter(after.1.iter().map(|it| it.0.clone()));
        lister.learn(&during.1, &before.0, &after.0);
        assert_eq!(lister.name(&now, &after.0), None);
        lister.learn(&after.1, &before.0, &after.0);
        assert!(lister.name(&now, &after.0).is_some());
    }

    #[test]
    fn known_flags_need_no_smaps_and_a_new_one_is_not_missed() {
        let script = "import mmap, os\nm = mmap.mmap(-1, 8192, mmap.MAP_PRIVATE)\n\
                      many = [mmap.mmap(-1, 1, mmap.MAP_PRIVATE, n % 2) for n in range(2000)]\n\
                      while os.write(1, b'.') and os.read(0, 1): m.madvise(mmap.MADV_DONTFORK)";
        let mut command = Command::new("/usr/bin/python3");
        let mut child = command
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (host, lister) = (child.id() as i32, Lister::default());
        let real = |all: Listing| Vec::from_iter(all.into_iter().filter(|it| it.0.name != b"[vsyscall]"));
        for is_advised in [false, true] {
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            let now = maps::parse(&ProcDir::process(host).bytes("maps").unwrap()).unwrap();
            let known = || lister.name(&now, &raw_mappings(host).unwrap());
            assert_eq!((known(), lister.has_new_flags(host)), (None, Some(is_advised)));
            let all = real(lister.list(host, &now).unwrap());
            assert_eq!(
                all.iter().any(|it| it.0.name.is_empty() && it.1.contains(b"dc")),
                is_advised
            );
            assert_eq!(
                (known().map(real), lister.has_new_flags(host)),
                (Some(all), Some(false))
            );
            child.stdin.as_mut().unwrap().write_all(b".").unwrap();
        }
        child.wait().unwrap();
    }
}
