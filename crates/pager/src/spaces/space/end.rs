//! Ends the serving of an address space of which all pages are here.

use super::Space;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping};

impl Space {
    /// Stops watching the address space when all its pages are here.
    ///
    /// The page map does not know how far mappings have grown, and a mapping that is unregistered in part is split (see
    /// [`maps::uncut`]). So the ranges come from `/proc/PID/maps`. What is missed there, or everything if the PID is not
    /// known, the kernel unregisters when the last copy of the userfaultfd is closed.
    pub(in crate::spaces) fn unregister(&mut self) {
        assert!(
            self.map.is_drained(),
            "unwatching what is elsewhere turns it into zeros"
        );
        if std::mem::replace(&mut self.unregistered, true) {
            return;
        }
        // If the PID has another address space by now, no harm is done: the userfaultfd acts on its own only.
        let pid = self.shared.status().pid;
        let text = pid.and_then(|pid| ProcDir::process(pid).bytes("maps").ok());
        let mappings = text.and_then(|text| maps::parse(&text).ok()).unwrap_or_default();
        for mapping in mappings.iter().filter(|mapping| is_anonymous(mapping)) {
            let (start, end) = maps::uncut(&mappings, (mapping.start, mapping.end));
            // The wide range fails if a file has just been mapped in it.
            let done = self.uffd.unregister(start, end - start);
            // The kernel refuses mappings that cannot be watched or have changed. They need nothing.
            if let Err(error) = done.or_else(|_| self.uffd.unregister(mapping.start, mapping.length())) {
                tracing::trace!(%error, "not unwatched");
            }
        }
    }
}

fn is_anonymous(mapping: &Mapping) -> bool {
    match mapping.shared {
        true => mapping.name.starts_with(b"/dev/zero") || mapping.name.starts_with(b"[anon_shmem:"),
        false => !mapping.has_file(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_mappings_are_told_from_files_and_have_room_to_grow() {
        let text = "555500000000-555500001000 r--p 00000000 fe:00 1234   /usr/bin/x\n\
                    7f0000000000-7f0000002000 rw-p 00000000 00:00 0 \n\
                    7f0000002000-7f0000003000 rw-s 00000000 00:01 9 /dev/zero (deleted)\n\
                    7f0000008000-7f0000009000 rw-s 00000000 fe:00 9 /tmp/file\n\
                    7ffc00000000-7ffc00021000 rw-p 00000000 00:00 0  [stack]\n\
                    ffffffffff600000-ffffffffff601000 --xp 00000000 00:00 0 [vsyscall]\n";
        let all = maps::parse(text.as_bytes()).unwrap();
        let anonymous = all[..5].iter().filter(|mapping| is_anonymous(mapping));
        let ranges: Vec<_> = anonymous.map(|m| maps::uncut(&all, (m.start, m.end))).collect();
        assert_eq!(
            ranges,
            [
                (0x7f00_0000_0000, 0x7f00_0000_2000),
                (0x7f00_0000_2000, 0x7f00_0000_8000),
                (0x7ffc_0000_0000, 0x7fff_ffff_f000)
            ]
        );
    }
}
