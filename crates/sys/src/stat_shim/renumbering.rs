//! The inode numbers and ctimes that a program knows of the files of a volume, by those of the volume's present copy.

use super::table::word;

/// The digit is the version of the layout.
const SIGNATURE: [u8; 8] = *b"dnlnnum1";
/// The length of a row, and of the head before them.
pub const ROW_BYTES: usize = 40;
/// A volume has half as many names at most.
const MAX_FILES: u64 = 4_000_000;

/// How the files of one volume are shown.
///
/// It is kept in the form that a shim reads, because programs stand still while it is passed on. The head has the number of rows,
/// and an *offset*. That is added to the number of any other file, and keeps new files apart from those that were copied.
/// The rows are in the order of the files' own numbers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Renumbering(Vec<u8>);

type Row = [u8; ROW_BYTES];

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

fn row(words: [u64; 5]) -> Row {
    let mut row = [0; ROW_BYTES];
    row.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
    row
}

impl Renumbered {
    fn read(row: &Row) -> Renumbered {
        let (own, shown) = ((word(row, 2), word(row, 3)), word(row, 4));
        Renumbered {
            own: word(row, 0),
            shown: word(row, 1),
            time: (own.0 <= own.1).then_some(OldTime { own, shown }),
        }
    }

    fn write(self) -> Row {
        row(match self.time {
            Some(OldTime { own, shown }) => [self.own, self.shown, own.0, own.1, shown],
            None => [self.own, self.shown, 1, 0, 0],
        })
    }
}

impl Default for Renumbering {
    fn default() -> Renumbering {
        Renumbering::new(Vec::new(), 0)
    }
}

impl Renumbering {
    /// Of two rows for one file, the first counts.
    pub fn new(mut files: Vec<Renumbered>, offset: u64) -> Renumbering {
        files.sort_by_key(|it| it.own);
        files.dedup_by_key(|it| it.own);
        Renumbering::of_sorted(files.into_iter(), offset)
    }

    fn of_sorted(files: impl ExactSizeIterator<Item = Renumbered>, offset: u64) -> Renumbering {
        let mut bytes = Vec::with_capacity((1 + files.len()) * ROW_BYTES);
        bytes.extend_from_slice(&row([u64::from_le_bytes(SIGNATURE), files.len() as u64, offset, 0, 0]));
        files.for_each(|it| bytes.extend_from_slice(&it.write()));
        Renumbering(bytes)
    }

    fn offset(&self) -> u64 {
        word(&self.0, 2)
    }

    fn files(&self) -> impl ExactSizeIterator<Item = Renumbered> {
        self.0[ROW_BYTES..].as_chunks().0.iter().map(Renumbered::read)
    }

    /// The row of a file, and its place.
    fn find(&self, own: u64) -> Option<(usize, &Row)> {
        let rows: &[Row] = self.0[ROW_BYTES..].as_chunks().0;
        let at = rows.binary_search_by_key(&own, |it| word(it, 0)).ok()?;
        Some(((1 + at) * ROW_BYTES, &rows[at]))
    }

    /// Whether the files are still those whose numbers are shown.
    pub fn keeps_numbers(&self) -> bool {
        self.offset() == 0
    }

    /// How a file with this number on the disk is shown.
    pub fn of(&self, own: u64) -> Renumbered {
        let (shown, time) = (own.wrapping_add(self.offset()), None);
        let found = self.find(own).map(|it| Renumbered::read(it.1));
        found.unwrap_or(Renumbered { own, shown, time })
    }

    /// Gives some files these rows. That is quick if each has had one.
    pub fn with(mut self, mut files: Vec<Renumbered>) -> Renumbering {
        files.retain(|it| match self.find(it.own) {
            Some((at, _)) => {
                self.0[at..at + ROW_BYTES].copy_from_slice(&it.write());
                false
            }
            None => true,
        });
        match files.is_empty() {
            true => self,
            false => Renumbering::new(self.files().chain(files).collect(), self.offset()),
        }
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
        if files.is_empty() {
            return self;
        }
        // The next file with the place of an original gets a new number.
        files.extend(self.files().filter(|it| !originals.contains(&it.own)));
        Renumbering::new(files, self.offset())
    }

    /// What a program sees that takes each number of this one through `between`, and then through `earlier`.
    pub fn before(&self, between: impl Fn(u64) -> u64, earlier: &Renumbering) -> Renumbering {
        let each = self.files().map(|it| {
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
        let offset = self.offset().wrapping_add(earlier.offset());
        match self.keeps_numbers() {
            true => Renumbering::new(each.chain(earlier.files()).collect(), offset),
            false => Renumbering::of_sorted(each, offset),
        }
    }

    /// The form that a shim reads.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// `fetch` gives so many bytes of that form. `None` if it is none.
    pub fn read(fetch: impl Fn(usize) -> Option<Vec<u8>>) -> Option<Renumbering> {
        let head = fetch(ROW_BYTES).filter(|head| head.starts_with(&SIGNATURE) && word(head, 1) <= MAX_FILES)?;
        let length = (1 + word(&head, 1) as usize) * ROW_BYTES;
        // A program can change its memory between the two reads.
        let bytes = fetch(length).filter(|it| it.len() == length && it.starts_with(&head));
        bytes.map(Renumbering)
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
        let read = Renumbering::read(|length| Some(both.bytes()[..length].into()));
        assert_eq!(read, Some(both));
    }

    #[test]
    fn rows_are_replaced_or_added_in_order() {
        let [one, two, three, other] = [(1, 5), (2, 6), (3, 7), (3, 8)].map(|it| file(it.0, it.1, (200, 100)));
        let all = |files: &[Renumbered]| Renumbering::new(files.into(), 1000);
        assert_eq!(all(&[one, three]).with(vec![other]), all(&[one, other]));
        assert_eq!(all(&[one, three]).with(vec![other, two]), all(&[one, two, other]));
    }
}
