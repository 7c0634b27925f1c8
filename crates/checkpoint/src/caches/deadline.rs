//! Gives calls to a file server a deadline, although the kernel waits for a hard mount for ever.

use dunlin_sys::stall::{Subject, Task};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

/// Runs `work` on one item after the other in a new thread, and returns the first item that fails. The error is
/// [`io::ErrorKind::TimedOut`] if all together take longer than `patience`. The thread then ends with its present item.
pub(super) fn each<T: Send + Sync + 'static>(
    items: &Arc<[T]>,
    patience: Duration,
    user_of: fn(&T) -> u32,
    work: fn(&T) -> io::Result<()>,
) -> Result<(), (&T, io::Error)> {
    let Some(first) = items.first() else { return Ok(()) };
    let (own, (tell, begun)) = (items.clone(), channel());
    let run = move || {
        own.iter().enumerate().try_for_each(|(index, item)| {
            tell.send(index).map_err(io::Error::other)?;
            work(item)
        })
    };
    // Each attempt is a subject of its own. The client's backoff keeps an earlier one waiting after the server is back.
    let subject = Subject::OfUser(user_of(first), dunlin_sys::random());
    let result = Task::within("write-back", patience).run(subject, run);
    let last = &items[begun.try_iter().last().unwrap_or(0)];
    result
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| (last, error))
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
        let (_, error) = each(&items, Duration::from_millis(10), |_| 0, read).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn the_item_that_fails_is_named() {
        let (answering, mut writer) = io::pipe().unwrap();
        let closed = io::pipe().unwrap().0;
        writer.write_all(b"x").unwrap();
        let items = Arc::from([answering, closed]);
        let (item, error) = each(&items, Duration::from_secs(60), |_| 0, read).unwrap_err();
        assert!(std::ptr::eq(item, &items[1]));
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
