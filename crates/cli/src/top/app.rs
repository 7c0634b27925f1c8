//! The state of `dunlin top`, and what keys and clicks do to it.

use super::dialog::Dialog;
use super::list::{List, Order};
use super::task::{Task, moved};
use crate::cluster::Cluster;
use dunlin_proto::control::{AbsentRow, MoveProgress, NodeRow, Obstacle, ProcessRow};
use dunlin_proto::ids::Pid;
use dunlin_proto::load::Balancing;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers, MouseButton, MouseEvent, MouseEventKind};
use ratatui::layout::{Position, Rect};
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

/// How many seconds of a node's load are shown.
pub const HISTORY: usize = 60;
/// How many rows PageUp and PageDown skip.
const PAGE: usize = 10;

/// What has become known of the cluster.
#[derive(Debug, Clone)]
pub enum News {
    /// The nodes and processes of this second.
    Cluster(Cluster),
    /// Whether a process could move to a node.
    Verdict {
        pid: Pid,
        to: String,
        tree: bool,
        obstacles: Result<Vec<Obstacle>, String>,
    },
    /// A move that was begun here goes on.
    Progress(MoveProgress),
    /// The output of a run.
    Log { pid: Pid, text: String },
    /// What a drain has warned of.
    Warnings(Vec<String>),
    /// A task has ended, or failed.
    Said(String),
}

/// Which list the arrows go through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pane {
    Nodes,
    Processes,
}

/// The pages of a process that are still on other nodes.
#[derive(Debug, Clone, Copy)]
pub struct Following {
    pub most: u64,
    pub left: u64,
    /// Pages in a second.
    pub rate: f64,
    seen: Instant,
}

/// The state of the screen.
#[derive(Debug)]
pub struct App {
    pub has_colour: bool,
    pub nodes: Vec<NodeRow>,
    /// What share of its CPUs each node has used, in thousandths, the latest last.
    pub history: BTreeMap<String, VecDeque<u64>>,
    pub processes: Vec<ProcessRow>,
    pub list: List,
    /// Whether keys go into the filter.
    pub is_filtering: bool,
    pub absent: Vec<AbsentRow>,
    pub silent: Vec<String>,
    pub balancing: Balancing,
    pub following: BTreeMap<Pid, Following>,
    pub progress: BTreeMap<Pid, MoveProgress>,
    pub pane: Pane,
    pub node: usize,
    pub dialog: Option<Dialog>,
    pub said: String,
    /// Where the lists were drawn, for clicks.
    pub node_area: Rect,
    pub process_area: Rect,
    pub dialog_area: Rect,
    /// The first row that is shown.
    pub first: usize,
    is_over: bool,
}

impl App {
    pub fn new(has_colour: bool) -> App {
        App {
            has_colour,
            nodes: Vec::new(),
            history: BTreeMap::new(),
            processes: Vec::new(),
            list: List::default(),
            is_filtering: false,
            absent: Vec::new(),
            silent: Vec::new(),
            balancing: Balancing::Off,
            following: BTreeMap::new(),
            progress: BTreeMap::new(),
            pane: Pane::Processes,
            node: 0,
            dialog: None,
            said: String::new(),
            node_area: Rect::ZERO,
            process_area: Rect::ZERO,
            dialog_area: Rect::ZERO,
            first: 0,
            is_over: false,
        }
    }

    /// Whether the user has quit.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// The selected process, or the first one of the selected program.
    fn process(&self) -> Option<&ProcessRow> {
        self.list.selected().map(|row| row.process)
    }

    pub fn learn(&mut self, news: News) {
        match news {
            News::Cluster(Cluster {
                nodes,
                processes,
                programs,
                silent,
                absent,
                balancing,
                volumes: _,
            }) => {
                for node in &nodes {
                    let history = self.history.entry(node.name.clone()).or_default();
                    history.push_back(u64::from(node.cpu.used) * 1000 / u64::from(node.cpus.max(1)));
                    if history.len() > HISTORY {
                        history.pop_front();
                    }
                }
                self.follow(&processes);
                (self.nodes, self.processes) = (nodes, processes);
                (self.silent, self.absent, self.balancing) = (silent, absent, balancing);
                self.node = self.node.min(self.nodes.len().saturating_sub(1));
                self.list.replace(programs);
            }
            News::Verdict {
                pid,
                to,
                tree,
                obstacles,
            } => {
                if let Some(dialog) = &mut self.dialog {
                    dialog.judge(pid, &to, tree, obstacles);
                }
            }
            News::Progress(progress) => drop(self.progress.insert(progress.pid, progress)),
            News::Log { pid, text } => self.dialog = Some(Dialog::log(pid, &text)),
            News::Warnings(all) => self.dialog = Some(Dialog::Warnings(all)),
            News::Said(text) => {
                self.progress.clear();
                self.said = text;
            }
        }
    }

    /// Notes how many pages of each process are still elsewhere, and how fast they come.
    fn follow(&mut self, processes: &[ProcessRow]) {
        let before = std::mem::take(&mut self.following);
        for row in processes {
            let left: u64 = crate::lent::following(row).values().sum();
            if left == 0 {
                continue;
            }
            let known = before.get(&row.pid);
            let rate = known.map_or(0.0, |known| {
                known.left.saturating_sub(left) as f64 / known.seen.elapsed().as_secs_f64().max(0.001)
            });
            let following = Following {
                most: known.map_or(left, |known| known.most.max(left)),
                left,
                rate,
                seen: Instant::now(),
            };
            self.following.insert(row.pid, following);
        }
    }

    pub fn key(&mut self, key: KeyEvent) -> Vec<Task> {
        if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) {
            self.is_over = true;
            return Vec::new();
        }
        if let Some(dialog) = &mut self.dialog {
            let (stays, tasks) = dialog.key(key.code);
            if !stays {
                self.dialog = None;
            }
            return tasks;
        }
        self.said.clear();
        if self.is_filtering && self.edit_filter(key.code) {
            self.list.sort();
            return Vec::new();
        }
        match key.code {
            KeyCode::Char('/') => self.is_filtering = true,
            KeyCode::Esc if !self.list.filter.is_empty() => {
                self.list.filter.clear();
                self.list.sort();
            }
            KeyCode::Char('q') | KeyCode::Esc => self.is_over = true,
            KeyCode::Up => self.step(-1),
            KeyCode::Down => self.step(1),
            KeyCode::Right => self.list.open(Some(true)),
            KeyCode::Left => self.list.open(Some(false)),
            KeyCode::Char(' ') => self.list.open(None),
            KeyCode::PageUp => self.step(-(PAGE as isize)),
            KeyCode::PageDown => self.step(PAGE as isize),
            KeyCode::Home => self.step(isize::MIN / 2),
            KeyCode::End => self.step(isize::MAX / 2),
            KeyCode::Tab | KeyCode::BackTab => {
                self.pane = match self.pane {
                    Pane::Nodes => Pane::Processes,
                    Pane::Processes => Pane::Nodes,
                };
            }
            KeyCode::Char('s') => {
                self.list.order = match self.list.order {
                    Order::Cpu => Order::Memory,
                    Order::Memory => Order::Pid,
                    Order::Pid => Order::Node,
                    Order::Node => Order::Cpu,
                };
                self.list.sort();
            }
            KeyCode::Char('?' | 'h') => self.dialog = Some(Dialog::Help),
            KeyCode::Char('d') => {
                let node = self.nodes.get(self.node);
                self.dialog = node.map(|node| Dialog::drain(&node.name, node.is_drained));
            }
            KeyCode::Char('m') | KeyCode::Enter => return self.open_move(),
            KeyCode::Char('k') => self.dialog = self.process().map(|row| Dialog::signal(row.pid, &row.command)),
            KeyCode::Char('l') => {
                return self
                    .process()
                    .map(|row| Task::Log { pid: row.pid })
                    .into_iter()
                    .collect();
            }
            _ => {}
        }
        Vec::new()
    }

    /// Returns whether the key was one for the filter.
    fn edit_filter(&mut self, key: KeyCode) -> bool {
        match key {
            KeyCode::Char(letter) => self.list.filter.push(letter),
            KeyCode::Backspace => drop(self.list.filter.pop()),
            KeyCode::Enter => self.is_filtering = false,
            KeyCode::Esc => (self.list.filter, self.is_filtering) = (String::new(), false),
            _ => return false,
        }
        true
    }

    /// Opens the list of nodes to which the selected process could move, and asks for the verdict of each.
    fn open_move(&mut self) -> Vec<Task> {
        let Some((row, tree)) = self.list.selected().map(|it| (it.process, it.is_sum())) else {
            return Vec::new();
        };
        let nodes = self.nodes.iter().map(|node| node.name.clone());
        let nodes: Vec<String> = nodes.filter(|name| *name != row.node).collect();
        let (dialog, tasks) = Dialog::moving(row.pid, &row.command, nodes, tree);
        self.dialog = Some(dialog);
        tasks
    }

    fn step(&mut self, by: isize) {
        match self.pane {
            Pane::Nodes => self.node = moved(self.node, by, self.nodes.len()),
            Pane::Processes => self.list.step(by),
        }
    }

    pub fn mouse(&mut self, mouse: MouseEvent) -> Vec<Task> {
        let at = Position::new(mouse.column, mouse.row);
        let key = |code: KeyCode| KeyEvent::new(code, KeyModifiers::NONE);
        match mouse.kind {
            MouseEventKind::ScrollUp => return self.key(key(KeyCode::Up)),
            MouseEventKind::ScrollDown => return self.key(key(KeyCode::Down)),
            MouseEventKind::Down(MouseButton::Left) => {}
            _ => return Vec::new(),
        }
        if let Some(dialog) = &mut self.dialog {
            if !self.dialog_area.contains(at) {
                self.dialog = None;
            } else if dialog.select(usize::from(mouse.row - self.dialog_area.y)) {
                return self.key(key(KeyCode::Enter));
            }
        } else if self.node_area.contains(at) {
            (self.pane, self.node) = (Pane::Nodes, usize::from(mouse.row - self.node_area.y));
            self.node = self.node.min(self.nodes.len().saturating_sub(1));
        } else if self.process_area.contains(at) {
            self.pane = Pane::Processes;
            let index = self.first + usize::from(mouse.row - self.process_area.y);
            // A second click on a row opens the list of nodes.
            let was_selected = self.list.position() == Some(index);
            self.list.select(index);
            if was_selected {
                return self.open_move();
            }
        }
        Vec::new()
    }
}
