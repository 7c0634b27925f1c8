//! The inode numbers and ctimes that a program knows of the files of a volume, by those of the volume's present copy.

use super::table::word;

/// The digit is the version of the layout.
const SIGNATURE: [u8; 8] = *b"dnlnnum1";
/// The length of a row, and of the head before them.
pub const ROW_BYTES: usize = 40;
/// A volume has half as many names at most.
const MAX_FILES: u64 = 4_000_000;

/// How the files of one volume are shown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Renumbering {
    /// In the order of their own numbers.
    files: Vec<Renumbered>,
    /// It is added to the number of any other file. That keeps new files apart from those that were copied.
    offset: u64,
}

/// One file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Renumbered {
    /// Its number on the disk.
    pub own: u64,
    /// The one that is shown.
    pub shown: u64,
    /// Its ctime before the copy.
    pub time: Option<OldTime>,
}

/// A ctime that is shown until its file changes. All times are nanoseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OldTime {
    /// The first and the last ctime of the disk that mean no change.
    pub own: (u64, u64),
    /// The time.
    pub shown: u64,
}

impl OldTime {
    /// `None` if a file with this ctime on the disk has changed.
    pub fn instead_of(self, own: u64) -> Option<u64> {
        (self.own.0..=self.own.1).contains(&own).then_some(self.shown)
    }
}

impl Renumbering {
    /// Of two rows for one file, the first counts.
    pub fn new(mut files: Vec<Renumbered>, offset: u64) -> Renumbering {
        files.sort_by_key(|it| it.own);
        files.dedup_by_key(|it| it.own);
        Renumbering { files, offset }
    }

    /// Whether the files are still those whose numbers are shown.
    pub fn keeps_numbers(&self) -> bool {
        self.offset == 0
    }

    /// The length of its [form in memory](Renumbering::write).
    pub fn bytes(&self) -> usize {
        (1 + self.files.len()) * ROW_BYTES
    }

    /// How a file with this number on the disk is shown.
    pub fn of(&self, own: u64) -> Renumbered {
        let (shown, time) = (own.wrapping_add(self.offset), None);
        let found = self.files.binary_search_by_key(&own, |it| it.own);
        found.map_or(Renumbered { own, shown, time }, |at| self.files[at])
    }

    /// Shows each copy as its original was shown. A pair has the numbers of both on the disk, the original's first.
    pub fn with_copies(self, all: impl Iterator<Item = (u64, u64)>) -> Renumbering {
        let (mut originals, mut files) = (Vec::new(), Vec::new());
        for (original, own) in all {
            originals.push(original);
            files.push(Renumbered {
                own,
                time: None,
                ..self.of(original)
            });
        }
        // The next file with the place of an original gets a new number.
        files.extend(self.files.iter().filter(|it| !originals.contains(&it.own)));
        Renumbering::new(files, self.offset)
    }

    /// What a program sees that takes each number of this one through `between`, and then through `earlier`.
    pub fn before(&self, between: impl Fn(u64) -> u64, earlier: &Renumbering) -> Renumbering {
        let each = self.files.iter().map(|it| {
            let then = earlier.of(between(it.shown));
            let older = |time: OldTime| OldTime {
                shown: then.time.and_then(|it| it.instead_of(time.shown)).unwrap_or(time.shown),
                ..time
            };
            Renumbered {
                own: it.own,
                shown: then.shown,
                time: it.time.map(older).or(then.time.filter(|_| self.keeps_numbers())),
            }
        });
        let kept = earlier.files.iter().filter(|_| self.keeps_numbers()).copied();
        Renumbering::new(each.chain(kept).collect(), self.offset.wrapping_add(earlier.offset))
    }

    /// The form that a shim reads.
    pub fn write(&self) -> Vec<u8> {
        let head = [
            u64::from_le_bytes(SIGNATURE),
            self.files.len() as u64,
            self.offset,
            0,
            0,
        ];
        let rows = self.files.iter().flat_map(|it| match it.time {
            Some(OldTime { own, shown }) => [it.own, it.shown, own.0, own.1, shown],
            None => [it.own, it.shown, 1, 0, 0],
        });
        head.into_iter().chain(rows).flat_map(u64::to_le_bytes).collect()
    }

    /// `fetch` gives so many bytes of that form. `None` if it is none.
    pub fn read(fetch: impl Fn(usize) -> Option<Vec<u8>>) -> Option<Renumbering> {
        let head = fetch(ROW_BYTES).filter(|head| head.starts_with(&SIGNATURE) && word(head, 1) <= MAX_FILES)?;
        let file = |row| {
            let [own, shown, first, last, time] = [0, 1, 2, 3, 4].map(|at| word(row, at));
            let time = (first <= last).then_some(OldTime {
                own: (first, last),
                shown: time,
            });
            Renumbered { own, shown, time }
        };
        let bytes = fetch((1 + word(&head, 1) as usize) * ROW_BYTES)?;
        let files = bytes.chunks_exact(ROW_BYTES).skip(1).map(file);
        Some(Renumbering::new(files.collect(), word(&head, 2)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(own: u64, shown: u64, (copied, before): (u64, u64)) -> Renumbered {
        let time = Some(OldTime {
            own: (copied, copied + 5),
            shown: before,
        });
        Renumbered { own, shown, time }
    }

    #[test]
    fn a_file_keeps_its_first_number_and_time_over_two_copies() {
        let first = Renumbering::new(vec![file(20, 10, (200, 100)), file(21, 11, (200, 100))], 1000);
        // The second file has changed on the second disk, and the third was made there.
        let copies = vec![
            file(30, 20, (300, 203)),
            file(31, 21, (300, 250)),
            file(32, 10, (300, 260)),
        ];
        let both = Renumbering::new(copies, 2000).before(|it| it, &first);
        let expected = [
            file(30, 10, (300, 100)),
            file(31, 11, (300, 250)),
            file(32, 1010, (300, 260)),
        ];
        assert_eq!([30, 31, 32].map(|it| both.of(it)), expected);
        assert_eq!(both.of(10).shown, 3010);
        assert_eq!(Renumbering::default().before(|it| it, &both), both);
        let bytes = both.write();
        assert_eq!(Renumbering::read(|length| Some(bytes[..length].into())), Some(both));
    }
}
