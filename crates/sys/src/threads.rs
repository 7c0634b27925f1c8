//! Starts threads.

use std::io;
use std::thread::{Builder, JoinHandle};

/// Runs `work` on a new thread with this name.
///
/// The closure is boxed, because the standard library's start of a thread is compiled again for each type of closure.
pub fn spawn<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    Builder::new().name(name.into()).spawn(work)
}
