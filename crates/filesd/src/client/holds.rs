//! Counts the nodes that the kernel has, so that it gives back only what the present session of the server holds.
//!
//! A server loses its nodes when one side is called dead, and then uses the same numbers again. The kernel's FORGET names
//! no generation.

use std::collections::HashMap;

#[derive(Default)]
pub(super) struct Holds {
    generation: u64,
    /// A late reply may still have this one.
    former: u64,
    /// By node, of the present generation and of earlier ones.
    held: HashMap<u64, u64>,
    lost: HashMap<u64, u64>,
}

impl Holds {
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The kernel gets a node once more. Returns whether a new generation has begun.
    pub fn add(&mut self, node: u64, generation: u64) -> bool {
        let is_new = ![self.generation, self.former].contains(&generation);
        if is_new {
            (self.former, self.generation) = (self.generation, generation);
            for (node, times) in self.held.drain() {
                *self.lost.entry(node).or_default() += times;
            }
        }
        let counts = if generation == self.generation {
            &mut self.held
        } else {
            &mut self.lost
        };
        *counts.entry(node).or_default() += 1;
        is_new
    }

    pub fn has_present(&self, node: u64) -> bool {
        self.held.contains_key(&node)
    }

    pub fn has(&self, node: u64) -> bool {
        self.held.contains_key(&node) || self.lost.contains_key(&node)
    }

    /// The kernel has forgotten a node so many times. Returns how many holds the server may release.
    pub fn forget(&mut self, node: u64, times: u64) -> u64 {
        let lost = take(&mut self.lost, node, times);
        take(&mut self.held, node, times - lost)
    }
}

fn take(counts: &mut HashMap<u64, u64>, node: u64, most: u64) -> u64 {
    let count = counts.remove(&node).unwrap_or(0);
    if count > most {
        counts.insert(node, count - most);
    }
    count.min(most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_node_releases_no_hold_of_its_successor() {
        let mut holds = Holds::default();
        let begins = [10, 10, 20, 10, 20].map(|generation| holds.add(7, generation));
        assert_eq!(begins, [true, false, true, false, false]);
        assert_eq!([2, 2, 5].map(|times| holds.forget(7, times)), [0, 1, 1]);
    }
}
