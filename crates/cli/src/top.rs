//! `dunlin top`: a live view of the cluster, in which programs can be moved.
//!
//! [`App`] is a state machine: it takes keys, clicks and news of the cluster, and returns tasks. [`tasks`] carries them out
//! with the daemon, each on a thread of its own. [`view`] draws the state.

mod app;
mod dialog;
mod list;
mod task;
mod tasks;
mod view;

use crate::Target;
use crate::exit::{FAILED, Failed, Outcome, USAGE};
use crate::terminal;
use app::App;
use ratatui::crossterm::event::{self, DisableMouseCapture, EnableMouseCapture, Event, KeyEventKind};
use ratatui::crossterm::execute;
use std::io;
use std::sync::mpsc::channel;
use std::time::Duration;

/// How long to wait for a key before news are looked for.
const TURN: Duration = Duration::from_millis(100);

/// Shows the cluster until the user quits.
pub fn top(target: &Target) -> Outcome {
    if !terminal::is_ours() || terminal::size(io::stdout()).is_none() {
        let message = "top needs a terminal\nhint: `dunlin ps` and `dunlin nodes` write the same to a file or a pipe";
        return Err(Failed::new(USAGE, message));
    }
    // If no daemon answers, say so before the screen is taken.
    drop(target.connect()?);
    let (news, latest) = channel();
    tasks::watch(target.clone(), news.clone());
    let mut screen = ratatui::init();
    let _ = execute!(io::stdout(), EnableMouseCapture);
    let mut app = App::new(std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()));
    let shown = loop {
        latest.try_iter().for_each(|news| app.learn(news));
        if let Err(error) = screen.draw(|frame| view::draw(&mut app, frame)) {
            break Err(error);
        }
        let tasks = match event::poll(TURN).and_then(|ready| ready.then(event::read).transpose()) {
            Ok(Some(Event::Key(key))) if key.kind != KeyEventKind::Release => app.key(key),
            Ok(Some(Event::Mouse(mouse))) => app.mouse(mouse),
            Ok(_) => Vec::new(),
            Err(error) => break Err(error),
        };
        for task in tasks {
            tasks::start(target.clone(), task, news.clone());
        }
        if app.is_over() {
            break Ok(());
        }
    };
    let _ = execute!(io::stdout(), DisableMouseCapture);
    ratatui::restore();
    shown.map_err(|error| Failed::new(FAILED, format!("the terminal: {error}")))?;
    Ok(0)
}
