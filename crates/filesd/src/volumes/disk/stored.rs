//! The form in which a node stores its part in a volume: one line, which begins with its version.

use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::volumes::{CopyKind, Offer, VolumeId};

/// Each with whether the entries of a copy are in the directory itself.
const WORDS: [((CopyKind, bool), &str); 5] = [
    ((CopyKind::Live, false), "live"),
    ((CopyKind::Whole, false), "whole"),
    ((CopyKind::Old, false), "old"),
    ((CopyKind::Whole, true), "ready"),
    ((CopyKind::Old, true), "early"),
];

/// The part of a node's standing that outlasts a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    pub(crate) copy: CopyKind,
    /// Whether the entries of a copy that is not live are in the directory, and not set aside.
    pub(crate) is_placed: bool,
    pub(crate) epoch: u64,
    pub(crate) offer: Option<Offer>,
}

impl Stored {
    pub(crate) fn of(copy: CopyKind, epoch: u64) -> Stored {
        Stored {
            copy,
            is_placed: false,
            epoch,
            offer: None,
        }
    }

    /// The numbers are hexadecimal, so that the line fits into an inode of ext4. It can then be changed on a full disk.
    pub fn line(self, id: VolumeId) -> String {
        let word = WORDS.iter().find(|(kind, _)| *kind == (self.copy, self.is_placed));
        let mut line = format!("2 {:x} {} {:x}", id.0, word.map_or("", |(_, word)| word), self.epoch);
        if let Some(Offer { by, to }) = self.offer {
            line += &format!(" {:x} {:x} {:x}", by.source.0, to.0, by.nonce);
        }
        line
    }

    /// `None` for a line that is damaged, or of a later version.
    pub fn parse(line: &str) -> Option<(VolumeId, Stored)> {
        let (radix, id, word, epoch, offer) = match Vec::from_iter(line.split_whitespace())[..] {
            ["1", id, word, epoch] => (10, id, word, epoch, None),
            ["2", id, word, epoch] => (16, id, word, epoch, None),
            ["2", id, word, epoch, source, to, nonce] => (16, id, word, epoch, Some((source, to, nonce))),
            _ => return None,
        };
        let number = |digits| u64::from_str_radix(digits, radix).ok();
        let slot = |digits| Some(Slot(number(digits)?.try_into().ok()?));
        let offer = match offer {
            Some((source, to, nonce)) => Some(Offer {
                by: MoveId {
                    source: slot(source)?,
                    nonce: number(nonce)?,
                },
                to: slot(to)?,
            }),
            None => None,
        };
        let ((copy, is_placed), _) = *WORDS.iter().find(|(_, known)| *known == word)?;
        let stored = Stored {
            copy,
            is_placed,
            epoch: number(epoch)?,
            offer,
        };
        Some((VolumeId(number(id)?), stored))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_is_read_and_no_later_one() {
        let whole = Stored::of(CopyKind::Whole, 15);
        assert_eq!(Stored::parse("1   77 whole   15\n"), Some((VolumeId(77), whole)));
        assert_eq!(Stored::parse("2 4d whole f"), Some((VolumeId(77), whole)));
        assert_eq!(["3 4d whole f", "1 77 whole", ""].map(Stored::parse), [None; 3]);
    }

    #[test]
    fn each_state_is_read_back_with_numbers_of_each_length() {
        let numbers = (0..64).flat_map(|shift| [1 << shift, u64::MAX >> shift, 0x9e37_79b9_7f4a_7c15 >> shift]);
        for number in numbers.chain([0]) {
            let id = VolumeId(number.rotate_left(7));
            let by = MoveId {
                source: Slot(number as u16),
                nonce: !number,
            };
            let to = Slot(!number as u16);
            for ((copy, is_placed), _) in WORDS {
                for offer in [None, Some(Offer { by, to })] {
                    let stored = Stored {
                        copy,
                        is_placed,
                        epoch: number,
                        offer,
                    };
                    assert_eq!(Stored::parse(&stored.line(id)), Some((id, stored)));
                }
            }
        }
    }

    #[test]
    fn an_offer_is_read_back_and_fits_into_an_inode() {
        let by = MoveId {
            source: Slot(63),
            nonce: u64::MAX,
        };
        let offered = Stored {
            offer: Some(Offer { by, to: Slot(62) }),
            ..Stored::of(CopyKind::Live, 1 << 20)
        };
        let line = offered.line(VolumeId(u64::MAX >> 1));
        assert_eq!(Stored::parse(&line), Some((VolumeId(u64::MAX >> 1), offered)));
        assert!(line.len() <= 56, "{line}");
    }
}
