//! The inode numbers and ctimes that a program knows of the files of a volume, by those of the volume's present copy.

use super::table::word;
use std::collections::BTreeSet;

/// The digit is the version of the layout.
const SIGNATURE: [u8; 8] = *b"dnlnnum2";
/// The length of a row, and of the head before them.
pub const ROW_BYTES: usize = 40;
/// A volume has half as many names at most.
const MAX_FILES: u64 = 4_000_000;

/// How the files of one volume are shown.
///
/// It is kept in the form that a shim reads, because programs stand still while it is passed on. The head has the number of rows,
/// and an *offset*. That is added to the number of any other file, and keeps new files apart from those that were copied.
/// The rows are in the order of the files' own numbers.
///
/// In a process, the head also has a [place](Place).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Renumbering(Vec<u8>);

type Row = [u8; ROW_BYTES];

/// What the head of a renumbering in a process has beside its size and its offset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Place {
    /// Processes whose renumberings have the same tag have equal ones.
    pub tag: u64,
    /// The address of another renumbering, for the files that this one lacks, or 0. So the rows of a freeze need not be sorted
    /// into those that were written before.
    pub next: u64,
}

impl Place {
    /// That of a head, with the length of its renumbering. `None` if it is no head.
    pub fn read(head: &[u8]) -> Option<(Place, usize)> {
        let is_head = head.len() >= ROW_BYTES && head.starts_with(&SIGNATURE) && word(head, 1) <= MAX_FILES;
        is_head.then(|| {
            let place = Place {
                tag: word(head, 3),
                next: word(head, 4),
            };
            (place, (1 + word(head, 1) as usize) * ROW_BYTES)
        })
    }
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

    /// What is added to the number of a file without a row.
    pub fn offset(&self) -> u64 {
        word(&self.0, 2)
    }

    /// Its rows.
    pub fn files(&self) -> impl ExactSizeIterator<Item = Renumbered> {
        self.0[ROW_BYTES..].as_chunks().0.iter().map(Renumbered::read)
    }

    fn find(&self, own: u64) -> Option<Renumbered> {
        let rows: &[Row] = self.0[ROW_BYTES..].as_chunks().0;
        let at = rows.binary_search_by_key(&own, |row| word(row, 0)).ok()?;
        Some(Renumbered::read(&rows[at]))
    }

    /// Whether it shows each file as it is.
    pub fn is_empty(&self) -> bool {
        self.offset() == 0 && self.files().len() == 0
    }

    /// How a file with this number on the disk is shown.
    pub fn of(&self, own: u64) -> Renumbered {
        self.find(own).unwrap_or(Renumbered {
            own,
            shown: own.wrapping_add(self.offset()),
            time: None,
        })
    }

    /// These rows, and the other ones of an `older` renumbering.
    pub fn over(&self, older: &Renumbering) -> Renumbering {
        Renumbering::new(self.files().chain(older.files()).collect(), older.offset())
    }

    /// The renumbering that undoes this one.
    pub fn inverse(&self) -> Renumbering {
        let invert = |file: Renumbered| Renumbered {
            own: file.shown,
            shown: file.own,
            time: file.time.map(|time| OldTime {
                own: (time.shown, time.shown),
                shown: time.own.0,
            }),
        };
        Renumbering::new(self.files().map(invert).collect(), self.offset().wrapping_neg())
    }

    /// Only the files of this renumbering, each as `next` shows what this one shows.
    pub fn rows_through(&self, next: &Renumbering) -> Renumbering {
        let pass = |file: Renumbered| {
            let then = next.of(file.shown);
            let older = |time: OldTime| OldTime {
                shown: then
                    .time
                    .and_then(|old| old.instead_of(time.shown))
                    .unwrap_or(time.shown),
                ..time
            };
            Renumbered {
                own: file.own,
                shown: then.shown,
                time: file.time.map(older).or(then.time),
            }
        };
        Renumbering::of_sorted(self.files().map(pass), self.offset().wrapping_add(next.offset()))
    }

    /// What a program sees that takes each number through this renumbering, and then through `next`.
    pub fn then(&self, next: &Renumbering) -> Renumbering {
        let through = self.rows_through(next);
        let reached = BTreeSet::from_iter(self.files().map(|file| file.shown));
        let others = next.files().filter(|file| !reached.contains(&file.own));
        let shifted = others.map(|file| Renumbered {
            own: file.own.wrapping_sub(self.offset()),
            ..file
        });
        // A row below the offset is that of a file which was deleted before the last copy.
        let possible = shifted.filter(|file| file.own.cast_signed() >= 0);
        let all = Renumbering::new(through.files().chain(possible).collect(), through.offset());
        let matters = |file: &Renumbered| {
            file.shown != file.own.wrapping_add(all.offset()) || file.time.is_some_and(|time| time.own.0 != time.shown)
        };
        Renumbering::of_sorted(Vec::from_iter(all.files().filter(matters)).into_iter(), all.offset())
    }

    /// The head that it has at this place in a process. Its rows follow.
    pub fn head(&self, place: Place) -> [u8; ROW_BYTES] {
        let [signature, files, offset] = [0, 1, 2].map(|at| word(&self.0, at));
        row([signature, files, offset, place.tag, place.next])
    }

    /// The form that a shim reads.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// `fetch` gives so many bytes of that form. `None` if it is none.
    pub fn read(fetch: impl Fn(usize) -> Option<Vec<u8>>) -> Option<Renumbering> {
        let head = fetch(ROW_BYTES)?;
        let (_, length) = Place::read(&head)?;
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
        let both = Renumbering::new(copies, 2000).then(&first);
        let expected = [
            file(30, 10, (300, 100)),
            file(31, 11, (300, 250)),
            file(32, 1010, (300, 260)),
        ];
        assert_eq!([30, 31, 32].map(|it| both.of(it)), expected);
        assert_eq!(both.of(10).shown, 3010);
        assert_eq!(Renumbering::default().then(&both), both);
        let read = Renumbering::read(|length| Some(both.bytes()[..length].into()));
        assert_eq!(read, Some(both));
    }

    #[test]
    fn rows_are_replaced_or_added_in_order() {
        let [one, two, three, other] = [(1, 5), (2, 6), (3, 7), (3, 8)].map(|it| file(it.0, it.1, (200, 100)));
        let all = |files: &[Renumbered]| Renumbering::new(files.into(), 1000);
        assert_eq!(all(&[other]).over(&all(&[one, three])), all(&[one, other]));
        assert_eq!(all(&[other, two]).over(&all(&[one, three])), all(&[one, two, other]));
    }
}
