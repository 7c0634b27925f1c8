//! The nodes, what they hold, and what happens to them and their processes.

use crate::process::{Image, LOT, PAGES, Process};
use crate::rng::Rng;
use dunlin_cluster::loans::{self, Fate, HolderWish, Holding, LEAST_ROOM};
use dunlin_cluster::page_map::{PAGE, SHARED};
use dunlin_proto::ids::{ImageId, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// A process keeps so many pages.
const LIMIT: usize = 96;

#[derive(Default)]
struct Node {
    is_drained: bool,
    images: BTreeMap<ImageId, Image>,
}

pub struct World {
    rng: Rng,
    slots: Vec<Slot>,
    /// Those that live.
    nodes: BTreeMap<Slot, Node>,
    /// Those that have lost their power, and are not declared dead yet.
    silent: BTreeSet<Slot>,
    processes: Vec<Process>,
    /// The loan that takes the next pages of each node.
    open: BTreeMap<Slot, ImageId>,
    count: u64,
    /// The least number of holders that the programs accept.
    wanted: usize,
    pub fetched: u64,
    pub outlived: u64,
    pub lost: u64,
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let slots = Vec::from_iter((0..3 + rng.below(4) as u16).map(Slot));
        World {
            rng,
            nodes: slots.iter().map(|it| (*it, Node::default())).collect(),
            slots,
            silent: BTreeSet::new(),
            processes: Vec::new(),
            open: BTreeMap::new(),
            count: 0,
            wanted: 1 + seed as usize % 2,
            fetched: 0,
            outlived: 0,
            lost: 0,
        }
    }

    pub fn run(&mut self) {
        for _ in 0..1500 {
            let node = self.rng.pick(&self.slots).unwrap();
            match self.rng.below(400) {
                0 => self.switch_off(node),
                1 => self.switch_off_after_a_calm(node),
                2..8 => self.boot(node),
                8..16 => drop(self.silent.remove(&node)),
                16..19 => self
                    .nodes
                    .get_mut(&node)
                    .into_iter()
                    .for_each(|it| it.is_drained ^= true),
                19..50 => self.look_after_loans(node, 40),
                50..60 => self.drop_unused(),
                _ if !self.nodes.contains_key(&node) => {}
                _ if self.processes.is_empty() => self.processes.push(Process::new(node)),
                _ => self.step(node),
            }
        }
        self.calm();
        for index in 0..self.processes.len() {
            assert!((0..PAGES).all(|page| self.read(index, page)));
        }
    }

    fn step(&mut self, node: Slot) {
        self.count += 1;
        let (index, page) = (
            self.rng.below(self.processes.len() as u64) as usize,
            self.rng.below(PAGES - LOT),
        );
        match self.rng.below(40) {
            0 => self.processes[index].discard(page, 3),
            1 => self.processes[index].remap(page, (page + LOT + self.rng.below(100)) % (PAGES - LOT), 8),
            2 if self.processes.len() < 5 => self.processes.push(self.processes[index].clone()),
            3 if node != self.processes[index].node => {
                let (holder, nonce) = (self.processes[index].node, self.count);
                let left = self.processes[index].leave(node, ImageId { holder, nonce });
                self.nodes
                    .get_mut(&holder)
                    .unwrap()
                    .images
                    .insert(ImageId { holder, nonce }, left);
            }
            4..7 => self.fetch(index, 64, |image| !image.is_loan()),
            7..14 => self.evict(index, page),
            _ if self.read(index, page) && self.rng.chance(500) => {
                self.processes[index].here.insert(page, self.count);
                self.processes[index].expected.insert(page, self.count);
            }
            _ => {}
        }
    }

    fn copies(&self, image: ImageId) -> impl Iterator<Item = &Image> {
        image
            .holders()
            .filter_map(move |it| self.nodes.get(&it)?.images.get(&image))
    }

    /// Returns false if the thread waits for a page that no node has.
    fn read(&mut self, index: usize, page: u64) -> bool {
        if let Some((image, source)) = self.processes[index].place(page) {
            let contents = Vec::from_iter(self.copies(image).map(|it| it[&source]));
            let Some(content) = self.rng.pick(&contents) else {
                return false;
            };
            self.processes[index].install((image, source), content);
            self.fetched += u64::from(image.is_loan());
        }
        let process = &self.processes[index];
        assert_eq!(process.here.get(&page), process.expected.get(&page), "page {page}");
        true
    }

    fn fetch(&mut self, index: usize, most: usize, is_wanted: impl Fn(ImageId) -> bool) {
        let wanted = (0..PAGES).filter(|page| self.processes[index].place(*page).is_some_and(|it| is_wanted(it.0)));
        for page in Vec::from_iter(wanted.take(most)) {
            self.read(index, page);
        }
    }

    /// The room of the nodes that can lend to this one.
    fn rooms(&self, borrower: Slot) -> Vec<(Slot, u64)> {
        let lenders = self
            .nodes
            .iter()
            .filter(|(slot, it)| **slot != borrower && !it.is_drained);
        let held = |it: &Node| it.images.values().map(|it| it.len() as u64 * PAGE).sum::<u64>();
        lenders
            .map(|(slot, it)| (*slot, 1000 * LEAST_ROOM - held(it)))
            .collect()
    }

    fn evict(&mut self, index: usize, first: u64) {
        let node = self.processes[index].node;
        if self.processes[index].here.len() <= LIMIT {
            return;
        }
        self.count += 1;
        let takes_more = |loan: &ImageId| {
            let takes = |it: &Node| !it.is_drained && it.images.get(loan).is_some_and(|it| it.len() < 100);
            loan.holders().all(|it| self.nodes.get(&it).is_some_and(takes))
        };
        let new = || loans::holders(self.rooms(node)).map(|holders| ImageId::loan(holders, self.count << 16));
        let Some(loan) = self.open.get(&node).copied().filter(takes_more).or_else(new) else {
            return;
        };
        self.open.insert(node, loan);
        let pages = self.processes[index].lend(first, loan, SHARED + self.count * LOT * PAGE);
        for holder in loan.holders() {
            self.nodes
                .get_mut(&holder)
                .unwrap()
                .images
                .entry(loan)
                .or_default()
                .extend(&pages);
        }
    }

    /// What the daemon of a borrower does twice a second. It recalls so many pages of each process.
    fn look_after_loans(&mut self, node: Slot, most: usize) {
        let mut used = BTreeMap::new();
        for (image, pages) in self
            .processes
            .iter()
            .filter(|it| it.node == node)
            .flat_map(|it| it.map.per_image())
        {
            *used.entry(*image).or_insert(0) += pages;
        }
        for (image, used) in used {
            let holding = |holder: Slot| match self
                .nodes
                .get(&holder)
                .and_then(|it| Some((it, it.images.get(&image)?)))
            {
                Some((it, pages)) => Holding::Has {
                    pages: pages.len() as u64,
                    wish: if it.is_drained || holder == node {
                        HolderWish::Return
                    } else {
                        HolderWish::Keep
                    },
                },
                None if self.silent.contains(&holder) => Holding::Unknown,
                None => Holding::Gone,
            };
            let fate = loans::fate(
                &Vec::from_iter(image.holders().map(holding)),
                used,
                self.rooms(node).len(),
                self.wanted,
            );
            let is_hit = |it: &Process| it.node == node && it.map.per_image().contains_key(&image);
            let hit = Vec::from_iter((0..self.processes.len()).filter(|it| is_hit(&self.processes[*it])));
            match fate {
                Fate::Stays => {}
                Fate::Returns => hit
                    .into_iter()
                    .for_each(|index| self.fetch(index, most, |it| it == image)),
                Fate::ReturnsIfKept => {
                    for index in hit {
                        let room = LIMIT.saturating_sub(self.processes[index].here.len());
                        self.fetch(index, most.min(room), |loan| loan == image);
                    }
                }
                Fate::Lost => {
                    assert_eq!(
                        self.copies(image).count(),
                        0,
                        "a program ends although a node has its pages"
                    );
                    self.lost += if image.is_loan() { hit.len() as u64 } else { 0 };
                    self.processes.retain(|it| !is_hit(it));
                }
            }
        }
    }

    fn drop_unused(&mut self) {
        let needed = BTreeSet::from_iter(self.processes.iter().flat_map(|it| it.map.per_image().keys().copied()));
        for node in self.nodes.values_mut() {
            node.images.retain(|image, _| needed.contains(image));
        }
    }

    fn boot(&mut self, node: Slot) {
        self.silent.remove(&node);
        self.nodes.entry(node).or_default();
    }

    fn switch_off(&mut self, node: Slot) {
        if self.nodes.remove(&node).is_some() {
            self.silent.insert(node);
            self.processes.retain(|it| it.node != node);
        }
    }

    /// No program elsewhere notices that, if it had two nodes to borrow from.
    fn switch_off_after_a_calm(&mut self, node: Slot) {
        self.calm();
        let is_safe = Vec::from_iter(self.processes.iter().filter(|it| it.node != node).map(|it| {
            self.outlived += u64::from(it.map.per_image().keys().any(|it| it.holders().any(|it| it == node)));
            it.node
        }));
        let is_safe = Vec::from_iter(is_safe.into_iter().map(|it| self.rooms(it).len() >= 2));
        self.switch_off(node);
        for (process, _) in self.processes.iter().zip(is_safe).filter(|it| it.1) {
            assert!(process.map.per_image().keys().all(|it| self.copies(*it).count() > 0));
        }
    }

    /// Nothing fails for a while, and no program runs.
    fn calm(&mut self) {
        self.silent.clear();
        for _ in 0..3 {
            self.open.clear();
            for node in self.slots.clone() {
                self.look_after_loans(node, usize::MAX);
            }
            for index in 0..self.processes.len() {
                self.fetch(index, usize::MAX, |image| !image.is_loan());
                (0..PAGES)
                    .step_by(LOT as usize)
                    .for_each(|first| self.evict(index, first));
            }
        }
        self.drop_unused();
        let has_lenders = |process: &Process| self.rooms(process.node).len() >= self.wanted;
        if self.processes.iter().all(has_lenders) {
            assert!(self.nodes.values().all(|it| !it.is_drained || it.images.is_empty()));
        }
        for process in &self.processes {
            let lenders = self.rooms(process.node).len();
            for loan in process.map.per_image().keys() {
                assert!(
                    self.copies(*loan).count() >= lenders.clamp(1, 2),
                    "{loan:?} lacks a holder"
                );
            }
            assert!(lenders == 0 || process.here.len() <= LIMIT);
        }
    }
}
