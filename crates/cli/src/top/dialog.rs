//! The windows of `dunlin top` in which something is chosen or read.

use super::task::{Task, moved};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use ratatui::crossterm::event::KeyCode;

/// The signals that are offered.
pub const SIGNALS: [(&str, i32); 7] = [
    ("TERM   end, after tidying up", 15),
    ("KILL   end at once", 9),
    ("HUP    the terminal is gone, or read the configuration again", 1),
    ("INT    as by Ctrl-C", 2),
    ("STOP   pause", 19),
    ("CONT   go on", 18),
    ("USR1   what the program makes of it", 10),
];

/// A node to which a process could move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub node: String,
    /// `None` while the question is open; an empty text if nothing prevents the move.
    pub why_not: Option<String>,
}

/// An open window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Dialog {
    Move {
        pid: Pid,
        command: String,
        tree: bool,
        choices: Vec<Choice>,
        at: usize,
    },
    Signal {
        pid: Pid,
        command: String,
        at: usize,
    },
    Drain {
        node: String,
        undo: bool,
    },
    Log {
        pid: Pid,
        lines: Vec<String>,
        first: usize,
    },
    Warnings(Vec<String>),
    Help,
}

impl Dialog {
    /// The choice of a node. Also returns the questions whether the process could move there.
    pub fn moving(pid: Pid, command: &str, nodes: Vec<String>, tree: bool) -> (Dialog, Vec<Task>) {
        let ask = |to: &String| Task::CanMove {
            pid,
            to: to.clone(),
            tree,
        };
        let tasks = nodes.iter().map(ask).collect();
        let choices = nodes.into_iter().map(|node| Choice { node, why_not: None });
        let dialog = Dialog::Move {
            pid,
            command: command.into(),
            tree,
            choices: choices.collect(),
            at: 0,
        };
        (dialog, tasks)
    }

    pub fn signal(pid: Pid, command: &str) -> Dialog {
        Dialog::Signal {
            pid,
            command: command.into(),
            at: 0,
        }
    }

    pub fn drain(node: &str, undo: bool) -> Dialog {
        Dialog::Drain {
            node: node.into(),
            undo,
        }
    }

    /// The output of a run, from its end.
    pub fn log(pid: Pid, text: &str) -> Dialog {
        let plain = |line: &str| line.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        let lines: Vec<String> = text.lines().map(plain).collect();
        Dialog::Log {
            pid,
            first: lines.len().saturating_sub(1),
            lines,
        }
    }

    /// Takes the answer to a question of [`Dialog::moving`].
    pub fn judge(&mut self, of: Pid, to: &str, with_tree: bool, obstacles: Result<Vec<Obstacle>, String>) {
        let Dialog::Move { pid, tree, choices, .. } = self else {
            return;
        };
        if (*pid, *tree) != (of, with_tree) {
            return;
        }
        let why_not = match obstacles {
            Ok(obstacles) => obstacles.first().map_or_else(String::new, ToString::to_string),
            Err(why) => why,
        };
        if let Some(choice) = choices.iter_mut().find(|choice| choice.node == to) {
            choice.why_not = Some(why_not);
        }
    }

    /// The number of rows that can be selected, and the selected one.
    fn list(&mut self) -> Option<(&mut usize, usize)> {
        match self {
            Dialog::Move { choices, at, .. } => Some((at, choices.len())),
            Dialog::Signal { at, .. } => Some((at, SIGNALS.len())),
            Dialog::Log { lines, first, .. } => Some((first, lines.len())),
            Dialog::Drain { .. } | Dialog::Warnings(_) | Dialog::Help => None,
        }
    }

    /// Selects a row by a click. Returns whether it was selected already.
    pub fn select(&mut self, row: usize) -> bool {
        if matches!(self, Dialog::Log { .. }) {
            return false;
        }
        match self.list() {
            Some((at, length)) if row < length => std::mem::replace(at, row) == row,
            Some(_) => false,
            None => true,
        }
    }

    /// Takes a key. Returns whether the window stays open.
    pub fn key(&mut self, key: KeyCode) -> (bool, Vec<Task>) {
        let by = match key {
            KeyCode::Up => -1,
            KeyCode::Down => 1,
            KeyCode::PageUp => -10,
            KeyCode::PageDown => 10,
            KeyCode::Char('t') => return (true, self.toggle_tree()),
            KeyCode::Enter => return (false, self.confirm()),
            KeyCode::Esc | KeyCode::Char('q' | 'n') => return (false, Vec::new()),
            KeyCode::Char('y') if matches!(self, Dialog::Drain { .. }) => return (false, self.confirm()),
            _ => return (true, Vec::new()),
        };
        if let Some((at, length)) = self.list() {
            *at = moved(*at, by, length);
        }
        (true, Vec::new())
    }

    /// Has the descendants move too, or not.
    fn toggle_tree(&mut self) -> Vec<Task> {
        let Dialog::Move {
            pid,
            command,
            tree,
            choices,
            ..
        } = self
        else {
            return Vec::new();
        };
        let nodes = choices.iter().map(|choice| choice.node.clone()).collect();
        let (dialog, tasks) = Dialog::moving(*pid, &command.clone(), nodes, !*tree);
        *self = dialog;
        tasks
    }

    fn confirm(&self) -> Vec<Task> {
        let task = match self {
            Dialog::Move {
                pid, tree, choices, at, ..
            } => choices.get(*at).map(|choice| Task::Move {
                pid: *pid,
                to: choice.node.clone(),
                tree: *tree,
            }),
            Dialog::Signal { pid, at, .. } => SIGNALS.get(*at).map(|(_, signal)| Task::Kill {
                pid: *pid,
                signal: *signal,
            }),
            Dialog::Drain { node, undo } => Some(Task::Drain {
                node: node.clone(),
                undo: *undo,
            }),
            Dialog::Log { .. } | Dialog::Warnings(_) | Dialog::Help => None,
        };
        task.into_iter().collect()
    }
}
