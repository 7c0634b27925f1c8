//! Draws the state of `dunlin top`. Everything fits into 80 columns, and nothing is told by colour alone.

use super::app::{App, Following, HISTORY, Pane};
use super::dialog::{Choice, Dialog, SIGNALS};
use super::list::{Order, Row};
use crate::lent;
use crate::listing::{COLUMNS, Program};
use crate::nodes::whole_cpus;
use crate::processes::{cpus, shared_over_nodes};
use crate::table;
use crate::text::{bytes, is_active, plain};
use dunlin_proto::control::{Absence, MovePhase, NodeRow};
use dunlin_proto::load::Balancing;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Paragraph, Wrap};

/// The width of a bar.
const BAR: usize = 10;
/// The most lines about memory that nodes share.
const SEGMENT_LINES: usize = 4;

/// Draws everything, and notes in the state where the lists are.
pub fn draw(app: &mut App, frame: &mut Frame<'_>) {
    draw_parts(app, frame);
    // A character without width shares the cell of the one before it.
    for cell in &mut frame.buffer_mut().content {
        if cell.symbol().contains(is_active) {
            let rest = cell.symbol().replace(is_active, "");
            cell.set_symbol(if rest.is_empty() { "?" } else { &rest });
        }
    }
}

fn draw_parts(app: &mut App, frame: &mut Frame<'_>) {
    let mut moves = moves(app);
    moves.extend(
        lent::lines(&app.processes)
            .into_iter()
            .take(SEGMENT_LINES)
            .map(Line::raw),
    );
    moves.extend(
        shared_over_nodes(&app.processes)
            .into_iter()
            .take(SEGMENT_LINES)
            .map(Line::raw),
    );
    let [title, node_head, nodes, move_lines, head, processes, facts, foot] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Max(app.nodes.len().max(1) as u16),
        Constraint::Max(moves.len() as u16),
        Constraint::Length(1),
        Constraint::Min(3),
        Constraint::Length(1),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    let strong = Style::new().add_modifier(Modifier::BOLD);
    let heading = Style::new().add_modifier(Modifier::REVERSED);
    frame.render_widget(Line::styled(title_of(app), strong), title);
    frame.render_widget(
        wide(
            "NODE    CPU                    MEMORY                  LAST MINUTE",
            heading,
        ),
        node_head,
    );
    let node_lines = app.nodes.iter().enumerate().map(|(at, node)| {
        let is_selected = app.pane == Pane::Nodes && at == app.node;
        marked(node_line(app, node, nodes.width), is_selected)
    });
    frame.render_widget(Paragraph::new(node_lines.collect::<Vec<_>>()), nodes);
    frame.render_widget(Paragraph::new(moves), move_lines);
    let (height, at) = (usize::from(processes.height), app.list.position().unwrap_or(0));
    // Scroll only as far as the selected row needs.
    app.first = app.first.clamp((at + 1).saturating_sub(height).min(at), at);
    let shown = app.list.rows().into_iter().skip(app.first).take(height);
    let table = table::aligned(&COLUMNS, shown.map(|row| cells(app, row)), Some(processes.width.into()));
    let mut lines = table.lines();
    frame.render_widget(wide(lines.next().unwrap_or_default(), heading), head);
    let is_selected = |index| app.pane == Pane::Processes && index == at;
    let lines = (app.first..)
        .zip(lines)
        .map(|(index, text)| marked(Line::raw(text.to_owned()), is_selected(index)));
    frame.render_widget(Paragraph::new(lines.collect::<Vec<_>>()), processes);
    let about = app.list.selected().map(|it| it.program.facts());
    frame.render_widget(Line::raw(about.unwrap_or_default()), facts);
    frame.render_widget(Line::raw(foot_of(app)), foot);
    (app.node_area, app.process_area) = (nodes, processes);
    if let Some(dialog) = app.dialog.clone() {
        app.dialog_area = window(&dialog, frame);
    }
}

fn title_of(app: &App) -> String {
    let balancing = match app.balancing {
        Balancing::On => ", balances itself",
        Balancing::Advise => ", balancing advises",
        Balancing::Off => "",
    };
    let silent = match &app.silent[..] {
        [] => String::new(),
        silent => format!(", no answer from {}", silent.join(", ")),
    };
    let gone = app
        .absent
        .iter()
        .filter(|row| matches!(row.state, Absence::Dead | Absence::Off));
    let gone = String::from_iter(gone.map(|row| format!(", {} is {}", row.name, row.state.word())));
    let (waiting, running): (Vec<_>, Vec<_>) = app.list.programs.iter().partition(|it| it.pid().is_none());
    let names = waiting.iter().filter_map(|it| it.about.name.as_deref());
    let waiting = String::from_iter(names.map(|name| format!(", {} waits", plain(name))));
    format!(
        "dunlin: {} nodes, {} programs{balancing}{silent}{gone}{waiting}",
        app.nodes.len(),
        running.len()
    )
}

fn foot_of(app: &App) -> String {
    if !app.said.is_empty() {
        return app.said.lines().next().unwrap_or_default().to_owned();
    }
    match (app.is_filtering, &*app.list.filter) {
        (true, filter) => return format!("filter: {filter}_   Enter keeps it, Esc clears it"),
        (false, "") => {}
        (false, filter) => {
            let hidden = app.list.programs.len() - app.list.shown().count();
            return format!("filter: {filter}   {hidden} hidden  / edit  Esc clears it");
        }
    }
    let order = match app.list.order {
        Order::Cpu => "CPU",
        Order::Memory => "memory",
        Order::Pid => "PID",
        Order::Node => "node",
    };
    format!("→ open  m move  k signal  l log  d drain  / filter  s by {order}  ? help  q quit")
}

fn node_line(app: &App, node: &NodeRow, width: u16) -> Line<'static> {
    let pressure = node.cpu.wanted.saturating_mul(100) / node.cpus.max(1) * 10;
    let used = node.memory_bytes.saturating_sub(node.available_bytes);
    let fullness = (used as u128 * 1000 / u128::from(node.memory_bytes.max(1))) as u32;
    let colour = |thousandths: u32| match thousandths {
        _ if !app.has_colour => Style::new(),
        0..800 => Style::new().fg(Color::Green),
        800..1001 => Style::new().fg(Color::Yellow),
        _ => Style::new().fg(Color::Red),
    };
    let name: String = node.name.chars().take(7).collect();
    let share = |part: u32| u64::from(part) * 1000 / u64::from(node.cpus.max(1));
    let cpu = format!(
        " {:>9} ",
        format!("{}/{}", cpus(node.cpu.wanted), whole_cpus(node.cpus))
    );
    let memory = format!(" {:>11}  ", format!("{}/{}", bytes(used), bytes(node.memory_bytes)));
    let state = crate::nodes::drain_word(node).map_or(String::new(), |word| format!("{word} "));
    let left = usize::from(width).saturating_sub(8 + 2 * BAR + cpu.len() + memory.len() + state.len());
    let history = app.history.get(&node.name).into_iter().flatten().copied();
    let history: Vec<u64> = history.collect();
    let latest = &history[history.len().saturating_sub(left.min(HISTORY))..];
    Line::from(vec![
        Span::raw(format!("{name:<8}")),
        Span::styled(bar(share(node.cpu.used)), colour(pressure)),
        Span::raw(cpu),
        Span::styled(bar(u64::from(fullness)), colour(fullness)),
        Span::raw(memory),
        Span::raw(state),
        Span::raw(latest.iter().map(|used| level(*used)).collect::<String>()),
    ])
}

/// A bar for thousandths.
fn bar(thousandths: u64) -> String {
    let full = (thousandths as usize * BAR).div_ceil(1000).min(BAR);
    "█".repeat(full) + &"░".repeat(BAR - full)
}

/// A column whose height shows thousandths.
fn level(thousandths: u64) -> char {
    const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    LEVELS[(thousandths as usize * LEVELS.len() / 1001).min(LEVELS.len() - 1)]
}

/// A sign before the command tells whether a program can be opened.
fn cells(app: &App, row: Row<'_>) -> [String; COLUMNS.len()] {
    let (mut cells, sign) = match row.is_sum() {
        _ if row.is_member => (Program::of_process(row.process).cells(), "    "),
        true if app.list.is_open(row.program) => (row.program.cells(), "- "),
        true => (row.program.cells(), "+ "),
        false => (row.program.cells(), "  "),
    };
    cells[COLUMNS.len() - 1].insert_str(0, sign);
    cells
}

/// A line for each process that is being moved, or whose memory follows it.
fn moves(app: &App) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for progress in app
        .progress
        .values()
        .filter(|progress| progress.phase != MovePhase::Drain)
    {
        lines.push(Line::raw(format!(
            "{:>7} is being moved: {:?}",
            progress.pid.0, progress.phase
        )));
    }
    for (pid, following) in &app.following {
        let row = app.processes.iter().find(|row| row.pid == *pid);
        let from: Vec<&str> = row.map_or(vec![], |row| lent::following(row).into_keys().collect());
        let to = row.map_or("?", |row| &row.node);
        lines.push(Line::raw(format!(
            "{:>7} runs on {to}, its memory follows from {}: {} {}",
            pid.0,
            from.join(", "),
            bar(1000 - following.left * 1000 / following.most.max(1)),
            time_left(following)
        )));
    }
    lines.truncate(5);
    lines
}

fn time_left(following: &Following) -> String {
    match following.left as f64 / following.rate {
        seconds if seconds.is_finite() => format!("{} s left", seconds.ceil()),
        _ => "time left not known".into(),
    }
}

/// Draws a window in the middle. Returns where its list is.
fn window(dialog: &Dialog, frame: &mut Frame<'_>) -> Rect {
    let (title, keys, lines, selected) = content(dialog);
    let area = frame.area();
    let width = area.width.saturating_sub(4).min(100);
    let is_list = selected.is_some();
    let rows = |line: &String| match is_list {
        true => 1,
        false => line.chars().count().div_ceil(usize::from(width.max(3) - 2)).max(1),
    };
    let rows = lines.iter().map(rows).sum::<usize>().min(area.height.into()) as u16;
    let height = rows.saturating_add(2).min(area.height.saturating_sub(2)).max(3);
    let area = Rect {
        x: (area.width - width) / 2,
        y: (area.height - height) / 2,
        width,
        height,
    };
    let block = Block::bordered().title(title).title_bottom(keys);
    let inner = block.inner(area);
    let lines = lines
        .into_iter()
        .enumerate()
        .map(|(at, text)| marked(Line::raw(text), Some(at) == selected));
    let text = Paragraph::new(lines.collect::<Vec<_>>()).block(block);
    frame.render_widget(Clear, area);
    // Each row of a list is one line, so that clicks find it.
    let text = if is_list { text } else { text.wrap(Wrap { trim: false }) };
    frame.render_widget(text, area);
    inner
}

/// The title, the keys, the lines, and the selected line of a window.
fn content(dialog: &Dialog) -> (String, &'static str, Vec<String>, Option<usize>) {
    match dialog {
        Dialog::Move {
            pid,
            command,
            tree,
            choices,
            at,
        } => {
            let what = if *tree { " and its descendants" } else { "" };
            let mut lines: Vec<String> = choices.iter().map(choice_line).collect();
            if lines.is_empty() {
                lines.push("there is no other node".into());
            }
            (
                format!(" move {pid} {command:.20}{what} to "),
                " Enter moves, t with or without descendants, Esc ",
                lines,
                Some(*at),
            )
        }
        Dialog::Signal { pid, command, at } => {
            let lines = SIGNALS.iter().map(|(text, _)| (*text).to_owned()).collect();
            (
                format!(" signal for {pid} {command:.20} "),
                " Enter sends, Esc ",
                lines,
                Some(*at),
            )
        }
        Dialog::Drain { node, undo: false } => {
            let text =
                format!("Send all programs of {node} to other nodes, and take none in? Enter or y: yes. Esc or n: no.");
            (format!(" drain {node} "), "", vec![text], None)
        }
        Dialog::Drain { node, undo: true } => {
            let text = format!("Let {node} take programs in again? Enter or y: yes. Esc or n: no.");
            (format!(" {node} is drained "), "", vec![text], None)
        }
        Dialog::Log { pid, lines, first } => {
            const SHOWN: usize = 18;
            let from = (first + 1).saturating_sub(SHOWN);
            let mut shown: Vec<String> = lines[from.min(lines.len())..].iter().take(SHOWN).cloned().collect();
            if shown.is_empty() {
                shown.push("(nothing)".into());
            }
            (
                format!(" output of {pid}: {} lines ", lines.len()),
                " arrows scroll, Esc ",
                shown,
                None,
            )
        }
        Dialog::Warnings(all) => {
            let lines = all.iter().flat_map(|text| text.lines().chain([""])).map(str::to_owned);
            (" drain ".into(), " Esc ", lines.collect(), None)
        }
        Dialog::Help => {
            let lines = [
                "arrows, PgUp, PgDn   select a program, or a node after Tab",
                "right, left, Space   show or hide the processes of the program",
                "m, Enter             move it; each node says whether that works",
                "k                    send it a signal",
                "l                    show its output, if it was run with -d",
                "d                    drain the selected node, or end that",
                "s                    sort by CPU, memory, PID or node",
                "/                    filter by any word of a program or its processes",
                "q, Esc               quit, or close a window",
                "mouse                click selects, a second click moves, the wheel scrolls",
                "",
                "CPU is in CPUs. WANTS is what a program would use if it never had to wait.",
            ];
            (" help ".into(), " Esc ", lines.map(str::to_owned).to_vec(), None)
        }
    }
}

fn choice_line(choice: &Choice) -> String {
    let verdict = match choice.why_not.as_deref() {
        None => "…",
        Some("") => "yes",
        Some(why) => return format!("{:<8} no: {why}", choice.node),
    };
    format!("{:<8} {verdict}", choice.node)
}

/// Marks the selected line, also where there is no colour.
fn marked(line: Line<'static>, is_selected: bool) -> Line<'static> {
    match is_selected {
        true => line.patch_style(Style::new().add_modifier(Modifier::REVERSED)),
        false => line,
    }
}

/// A line that fills the width with its style.
fn wide(text: &str, style: Style) -> Paragraph<'static> {
    Paragraph::new(text.to_owned()).style(style)
}

#[cfg(test)]
mod tests;
