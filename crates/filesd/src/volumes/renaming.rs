//! Finds the steps that give a copy the names of the original. A file that has got another name keeps its content.

use super::steps::{CopyStep, Shape, Spot};
use super::tree::{Inventory, Look};
use dunlin_files::local::Inode;
use std::collections::{HashMap, HashSet};

/// Both inventories have the inodes of the original. Directories are told apart only by their paths.
pub(super) fn steps(copy: &Inventory, original: &Inventory) -> Vec<CopyStep> {
    let stays = |spot: &Spot| {
        copy.names
            .get(spot)
            .zip(original.names.get(spot))
            .is_some_and(|(old, new)| {
                let shape = &copy.files[old].shape;
                *shape == original.files[new].shape && (old == new || *shape == Shape::Directory)
            })
    };
    let is_wanted = |file: &Inode| {
        let shape = &copy.files[file].shape;
        *shape != Shape::Directory && original.files.get(file).is_some_and(|it| it.shape == *shape)
    };
    let new = Vec::from_iter(original.names.iter().filter(|(spot, _)| !stays(spot)));
    let renamed: HashSet<_> = new.iter().map(|(_, file)| **file).collect();
    let kept = copy
        .names
        .iter()
        .filter(|(spot, file)| renamed.contains(file) && is_wanted(file) && stays(spot));
    let mut found: HashMap<Inode, Spot> = kept.map(|(spot, file)| (*file, spot.clone())).collect();
    let (mut steps, mut spares) = (Vec::new(), HashSet::new());
    for (spot, file) in copy.names.iter().rev().filter(|(spot, _)| !stays(spot)) {
        if renamed.contains(file) && is_wanted(file) && !found.contains_key(file) {
            let spare = Spot::Spare(*file);
            found.insert(*file, spare.clone());
            spares.insert(spare.clone());
            if *spot == spare {
                continue;
            }
            steps.push(CopyStep::Link(spot.clone(), spare));
        }
        steps.push(CopyStep::Remove(spot.clone()));
    }
    for (spot, file) in new.into_iter().filter(|(spot, _)| !spares.remove(spot)) {
        let shape = &original.files[file].shape;
        match found.get(file).filter(|_| *shape != Shape::Directory) {
            Some(first) => steps.push(CopyStep::Link(first.clone(), spot.clone())),
            None => {
                found.insert(*file, spot.clone());
                steps.push(CopyStep::Make(spot.clone(), shape.clone()));
            }
        }
    }
    steps.extend(spares.into_iter().map(CopyStep::Remove));
    steps
}

/// The inventory of an old copy. Each of its files stands for at most one of the original, which has one of its names.
pub(super) fn pair(old: Vec<(Spot, Inode, Shape)>, original: &Inventory) -> Inventory {
    let (mut copy, mut pairs) = (Inventory::default(), HashMap::new());
    for (unpaired, (spot, theirs, shape)) in (0..).zip(old) {
        let fits = |ours: &Inode| original.files[ours].shape == shape && !copy.files.contains_key(ours);
        let ours = original.names.get(&spot).copied().filter(fits);
        let file = *pairs.entry(theirs).or_insert(ours.unwrap_or(Inode(u64::MAX, unpaired)));
        copy.add(spot, file, Look::of(shape));
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Few names and inodes, so that two of them have swaps, links, deleted files and inodes that were used again.
    fn random(seed: u64) -> Inventory {
        let hash = blake3::hash(&seed.to_le_bytes());
        let (mut dice, mut all) = (hash.as_bytes().iter().map(|it| u64::from(*it)), Inventory::default());
        all.add(Spot::TOP, Inode(0, 99), Look::of(Shape::Directory));
        for path in ["a", "a-", "b", "a/a", "a/b", "b/a", "a/a/a", "", ""] {
            let file = Inode(0, dice.next().unwrap() % 7);
            let shape = [Shape::Regular, Shape::Directory][dice.next().unwrap() as usize % 2].clone();
            let spot = if path.is_empty() {
                Spot::Spare(file)
            } else {
                Spot::Named(path.into())
            };
            let is_possible = match spot.split() {
                Some((above, _)) => all
                    .names
                    .get(&above)
                    .is_some_and(|it| all.files[it].shape == Shape::Directory),
                None => !all.files.contains_key(&file),
            };
            if is_possible {
                all.add(spot, file, Look::of(shape));
            }
        }
        all
    }

    #[test]
    fn any_copy_gets_the_names_of_any_original_and_loses_no_content() {
        for seed in 0..5000 {
            let (copy, original) = (random(2 * seed), random(2 * seed + 1));
            let regular = |all: &Inventory, file| {
                all.files
                    .get(&file)
                    .filter(|it| it.shape == Shape::Regular)
                    .map(|_| file)
            };
            let on_disk = |all: &Inventory| -> HashMap<_, _> {
                all.names
                    .iter()
                    .map(|(spot, file)| (spot.clone(), regular(all, *file)))
                    .collect()
            };
            let mut disk = on_disk(&copy);
            for step in steps(&copy, &original) {
                let (spot, file) = match step {
                    CopyStep::Remove(spot) => {
                        assert!(!disk.keys().filter_map(Spot::split).any(|it| it.0 == spot), "{seed}");
                        disk.remove(&spot).unwrap();
                        continue;
                    }
                    CopyStep::Link(old, new) => (new, Some(disk[&old].unwrap())),
                    CopyStep::Make(spot, _) => {
                        let file = regular(&original, original.names[&spot]);
                        let is_new = |it| regular(&copy, it).is_none() && !disk.values().any(|other| *other == file);
                        assert!(file.is_none_or(is_new), "{seed}");
                        (spot, file)
                    }
                    other => panic!("{other:?}"),
                };
                assert!(spot.split().is_none_or(|(above, _)| disk[&above].is_none()), "{seed}");
                assert_eq!(disk.insert(spot, file), None, "{seed}");
            }
            assert_eq!(disk, on_disk(&original), "{seed}");
        }
    }
}
