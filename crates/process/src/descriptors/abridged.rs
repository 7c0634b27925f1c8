//! Sends the table of the freeze as its difference from the plan.

use crate::descriptors::table::AsPlanned;
use crate::descriptors::{Description, DescriptionKind, Files};
use std::collections::BTreeMap;
use std::io;
use std::mem::{replace, take};

impl Files {
    /// Leaves out what `planned` has.
    pub fn abridge(&mut self, planned: &Files) {
        let mut by_key = BTreeMap::from_iter(planned.descriptions.iter().zip(0..).map(|it| (it.0.key, it)));
        let mut descriptions = Vec::with_capacity(self.descriptions.len());
        self.descriptions.retain_mut(|now| {
            let row = by_key.remove(&now.key).and_then(|(before, index)| {
                let (position, opening) = exchange(now, before.position, None);
                let is_same = *now == *before;
                exchange(now, position, opening);
                is_same.then_some((index, position, opening))
            });
            descriptions.push(row);
            row.is_none()
        });
        let is_table_same = self.table == planned.table;
        if is_table_same {
            self.table.clear();
        }
        self.as_planned = Some(AsPlanned {
            descriptions,
            is_table_same,
        });
    }

    /// Undoes [`Files::abridge`], if a peer has done that.
    pub fn complete(&mut self, planned: &Files) -> io::Result<()> {
        let Some(AsPlanned {
            descriptions,
            is_table_same,
        }) = self.as_planned.take()
        else {
            return Ok(());
        };
        // Each is used once, so that a short message cannot make a huge table.
        let mut unused = Vec::from_iter(planned.descriptions.iter().map(Some));
        let mut sent = take(&mut self.descriptions).into_iter();
        let all = descriptions.into_iter().map(|row| {
            let Some((index, position, opening)) = row else {
                return sent.next();
            };
            let mut description = unused.get_mut(index as usize)?.take()?.clone();
            exchange(&mut description, position, opening);
            Some(description)
        });
        let all: Option<Vec<Description>> = all.collect();
        self.descriptions = all.ok_or_else(|| io::Error::other("the table does not fit its plan"))?;
        if is_table_same {
            self.table.clone_from(&planned.table);
        }
        Ok(())
    }
}

/// Sets the offset and the opening, and returns the old ones.
fn exchange(description: &mut Description, position: u64, opening: Option<u64>) -> (u64, Option<u64>) {
    let opening = match &mut description.kind {
        DescriptionKind::Served(served) => replace(&mut served.opening, opening),
        _ => None,
    };
    (replace(&mut description.position, position), opening)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptors::Descriptor;
    use crate::descriptors::signals::Mask;

    /// Each description has a key, a state and an offset.
    fn files(all: &[(u64, u64, u64)]) -> Files {
        let mut files = Files::default();
        for (&(key, mask, position), description) in all.iter().zip(0..) {
            files.table.push(Descriptor {
                number: key as i32,
                description,
                close_on_exec: false,
            });
            files.descriptions.push(Description {
                key,
                kind: DescriptionKind::Signals(Mask(mask)),
                flags: 0,
                position,
                owner: None,
                parted: None,
                locks: Vec::new(),
            });
        }
        files
    }

    #[test]
    fn only_new_and_changed_descriptions_travel() {
        let planned = files(&[(1, 0, 0), (2, 0, 0), (3, 0, 0)]);
        for (now, keys) in [
            (planned.clone(), vec![]),
            (files(&[(2, 1, 5), (3, 0, 7), (4, 0, 0)]), vec![2, 4]),
        ] {
            let mut sent = now.clone();
            sent.abridge(&planned);
            assert_eq!(Vec::from_iter(sent.descriptions.iter().map(|it| it.key)), keys);
            sent.complete(&planned).unwrap();
            assert_eq!(sent, now);
        }
    }

    #[test]
    fn a_missing_or_repeated_description_is_refused() {
        for descriptions in [vec![None], vec![Some((1, 0, None))], vec![Some((0, 0, None)); 2]] {
            let mut sent = Files {
                as_planned: Some(AsPlanned {
                    descriptions,
                    is_table_same: true,
                }),
                ..Files::default()
            };
            assert!(sent.complete(&files(&[(1, 0, 0)])).is_err());
        }
    }
}
