//! Gives calls to a file server a deadline, although the kernel waits for a hard mount for ever.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// Runs `work` on one item after the other in a new thread, and returns the first item that fails. The error is
/// [`io::ErrorKind::TimedOut`] if all together take longer than `patience`. The thread then ends with its present item.
pub(super) fn each<T: Send + Sync + 'static>(
    items: &Arc<[T]>,
    patience: Duration,
    work: fn(&T) -> io::Result<()>,
) -> Result<(), (&T, io::Error)> {
    let Some(first) = items.first() else { return Ok(()) };
    let (deadline, own, (done, results)) = (Instant::now() + patience, items.clone(), channel());
    let run = move || {
        for item in own.iter() {
            let result = work(item);
            let has_failed = result.is_err();
            if done.send(result).is_err() || has_failed {
                break;
            }
        }
    };
    let started = dunlin_sys::threads::spawn("write-back", run);
    started.map_err(|error| (first, error))?;
    items.iter().try_for_each(|item| {
        let result = results.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        result.map_err(|error| (item, error))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{PipeReader, Read, Write};

    fn read(mut pipe: &PipeReader) -> io::Result<()> {
        pipe.read_exact(&mut [0])
    }

    #[test]
    fn a_call_that_never_returns_is_given_up() {
        let (silent, _writer) = io::pipe().unwrap();
        let items = Arc::from([silent]);
        let (_, error) = each(&items, Duration::from_millis(10), read).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn the_item_that_fails_is_named() {
        let (answering, mut writer) = io::pipe().unwrap();
        let closed = io::pipe().unwrap().0;
        writer.write_all(b"x").unwrap();
        let items = Arc::from([answering, closed]);
        let (item, error) = each(&items, Duration::from_secs(60), read).unwrap_err();
        assert!(std::ptr::eq(item, &items[1]));
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
