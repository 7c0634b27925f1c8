//! Starts threads.

use std::cell::OnceCell;
use std::io;
use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::thread::{Builder, JoinHandle};
use std::time::Instant;

thread_local! {
    static MONITOR: OnceCell<Arc<Monitor>> = const { OnceCell::new() };
}

/// Runs `work` on a new thread with this name.
///
/// The closure is boxed, because the standard library's start of a thread is compiled again for each type of closure.
pub fn spawn<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    Builder::new().name(name.into()).spawn(work)
}

/// Runs `work` on a new thread and waits for it. So `work` may change its credentials, directories or namespaces for good.
pub fn scoped<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    scoped_catching(name, work)?.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Like [`scoped`], but returns a panic.
pub(crate) fn scoped_catching<T: Send>(
    name: &str,
    work: impl FnOnce() -> T + Send,
) -> io::Result<std::thread::Result<T>> {
    let monitor = MONITOR.with(|own| own.get().cloned());
    let work: Box<dyn FnOnce() -> T + Send + '_> = Box::new(|| {
        monitor.iter().for_each(Monitor::follow_caller);
        work()
    });
    let done = std::thread::scope(|scope| {
        let thread = Builder::new().name(name.into()).spawn_scoped(scope, work);
        thread.map(|thread| thread.join())
    });
    monitor.iter().for_each(Monitor::follow_caller);
    done
}

/// Observes one thread of this process, or the [`scoped`] thread for which it waits.
#[derive(Default)]
pub(crate) struct Monitor {
    pub tid: AtomicI32,
    /// The `schedstat` of the sleeping thread, and when it was first seen.
    pub sleep: Mutex<Option<(String, Instant)>>,
}

impl Monitor {
    /// The monitor of the calling thread.
    pub fn own() -> Arc<Monitor> {
        let monitor = MONITOR.with(|own| own.get_or_init(Arc::default).clone());
        monitor.follow_caller();
        monitor
    }

    pub fn follow_caller(self: &Arc<Self>) {
        self.tid.store(rustix::thread::gettid().as_raw_nonzero().get(), SeqCst);
        MONITOR.with(|own| drop(own.set(self.clone())));
    }
}
