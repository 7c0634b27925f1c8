//! Init as the store of what outlives the daemon.

use super::Nest;
use super::backlog;
use super::connection::{self, Connection};
use super::failure::{expect_done, unexpected};
use crate::store::{Kept, Store};
use crate::wire::{Answer, Request};
use dunlin_sys::mutex::lock;
use std::io;
use std::os::fd::BorrowedFd;

impl Nest {
    /// The connection for a request to the store, which must come after the records of the backlog.
    fn store(&self) -> io::Result<&Connection> {
        lock(&self.0.backlog).flush(&self.0.connection)?;
        Ok(&self.0.connection)
    }
}

impl Store for Nest {
    fn put(&self, label: &str, fds: &[BorrowedFd<'_>], bytes: Vec<u8>) -> io::Result<()> {
        let (label, blob) = (label.to_owned(), bytes);
        expect_done(self.store()?.ask(Request::Store { label, blob }, fds)?.answer)
    }

    fn put_soon(&self, label: &str, fds: &[BorrowedFd<'_>], bytes: Vec<u8>) -> io::Result<()> {
        if fds.is_empty() && lock(&self.0.backlog).add(&self.0.connection, label, &bytes)? {
            return Ok(());
        }
        let (label, blob) = (label.to_owned(), bytes);
        self.store()?.tell(Request::Store { label, blob }, fds)
    }

    fn get(&self, label: &str) -> io::Result<Option<Kept>> {
        let label = label.to_owned();
        kept(self.store()?.ask(Request::Fetch { label }, &[])?)
    }

    fn remove(&self, label: &str) -> io::Result<()> {
        let label = label.to_owned();
        match self.store()?.ask(Request::Drop { label }, &[])?.answer {
            Answer::Done | Answer::Absent => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    fn remove_soon(&self, label: &str) -> io::Result<()> {
        let label = label.to_owned();
        self.store()?.tell(Request::Drop { label }, &[])
    }

    fn labels(&self) -> io::Result<Vec<String>> {
        match self.store()?.ask(Request::List, &[])?.answer {
            Answer::Labels(labels) => Ok(labels.into_iter().filter(|label| label != backlog::LABEL).collect()),
            other => Err(unexpected(other)),
        }
    }

    fn accept(&self, label: &str, listening: BorrowedFd<'_>, bytes: Vec<u8>) -> io::Result<Option<Kept>> {
        let (label, blob) = (label.to_owned(), bytes);
        kept(self.store()?.ask(Request::Accept { label, blob }, &[listening])?)
    }
}

fn kept(reply: connection::Reply) -> io::Result<Option<Kept>> {
    match reply.answer {
        Answer::Kept { bytes, callers } => Ok(Some(Kept {
            fds: reply.fds,
            bytes,
            callers,
        })),
        Answer::Absent => Ok(None),
        other => Err(unexpected(other)),
    }
}
