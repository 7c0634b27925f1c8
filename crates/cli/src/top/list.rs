//! The list of programs in `dunlin top`: its filter, its order, which programs are opened, and the selected row.

use super::task::moved;
use crate::listing::Program;
use dunlin_proto::control::ProcessRow;
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;

/// The order of the programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Cpu,
    Memory,
    Pid,
    Node,
}

/// A program, or one of its processes below it.
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    pub program: &'a Program,
    /// For the program's own row, that is its first process.
    pub process: &'a ProcessRow,
    pub is_member: bool,
}

impl Row<'_> {
    fn key(&self) -> (Pid, bool) {
        (self.process.pid, self.is_member)
    }

    /// Whether it stands for several processes.
    pub fn is_sum(&self) -> bool {
        !self.is_member && self.program.processes.len() > 1
    }
}

#[derive(Debug, Default)]
pub struct List {
    /// In their order. A service that waits has no row.
    pub programs: Vec<Program>,
    /// The words that each program must have.
    pub filter: String,
    pub order: Order,
    /// The first processes of the programs that show their processes.
    opened: BTreeSet<Pid>,
    selected: Option<(Pid, bool)>,
}

impl List {
    pub fn replace(&mut self, programs: Vec<Program>) {
        let firsts = BTreeSet::from_iter(programs.iter().filter_map(Program::pid));
        self.opened.retain(|it| firsts.contains(it));
        self.programs = programs;
        self.sort();
    }

    /// Follows a change of the order or the filter.
    pub fn sort(&mut self) {
        let order = self.order;
        self.programs.sort_by(|a, b| {
            let cpu = |it: &Program| it.cpu().unwrap_or_default().wanted;
            match order {
                Order::Cpu => cpu(b).cmp(&cpu(a)),
                Order::Memory => b.rss_bytes().cmp(&a.rss_bytes()),
                Order::Pid => a.pid().cmp(&b.pid()),
                Order::Node => a.nodes().cmp(&b.nodes()),
            }
            .then(a.pid().cmp(&b.pid()))
        });
        self.select(self.position().unwrap_or(0));
    }

    /// The programs that the filter lets through.
    pub fn shown(&self) -> impl Iterator<Item = &Program> {
        let filter = self.filter.to_lowercase();
        self.programs.iter().filter(move |program| {
            let (about, each) = (&program.about, program.processes.iter());
            let text = || {
                let processes =
                    String::from_iter(each.map(|it| format!("{} {} {} {} ", it.pid, it.user, it.command, it.node)));
                let name = about.name.as_deref().unwrap_or_default();
                format!("{name} {} {} {processes}", about.command, program.facts()).to_lowercase()
            };
            let text = (!filter.is_empty()).then(text).unwrap_or_default();
            filter.split_whitespace().all(|word| text.contains(word))
        })
    }

    pub fn is_open(&self, program: &Program) -> bool {
        program.processes.len() > 1 && program.pid().is_some_and(|it| self.opened.contains(&it))
    }

    pub fn rows(&self) -> Vec<Row<'_>> {
        let mut rows = Vec::new();
        for program in self.shown() {
            let own = program.processes.first().map(|it| (it, false));
            let members = program
                .processes
                .iter()
                .filter(|_| self.is_open(program))
                .map(|it| (it, true));
            rows.extend(own.into_iter().chain(members).map(|(process, is_member)| Row {
                program,
                process,
                is_member,
            }));
        }
        rows
    }

    /// The index of the selected row.
    pub fn position(&self) -> Option<usize> {
        self.rows().iter().position(|it| Some(it.key()) == self.selected)
    }

    pub fn selected(&self) -> Option<Row<'_>> {
        self.rows().into_iter().find(|it| Some(it.key()) == self.selected)
    }

    /// Does nothing beyond the last row.
    pub fn select(&mut self, index: usize) {
        self.selected = self.rows().get(index).map(Row::key).or(self.selected);
    }

    pub fn step(&mut self, by: isize) {
        self.select(moved(self.position().unwrap_or(0), by, self.rows().len()));
    }

    /// Opens or closes the selected program. `None` does what changes it.
    pub fn open(&mut self, is_open: Option<bool>) {
        let Some(first) = self.selected().and_then(|it| it.program.pid()) else {
            return;
        };
        if is_open.unwrap_or(!self.opened.contains(&first)) {
            self.opened.insert(first);
        } else {
            self.opened.remove(&first);
            self.selected = Some((first, false));
        }
    }
}
