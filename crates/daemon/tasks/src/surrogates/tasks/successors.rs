//! Makes the surrogate of an orphan in the foreground group of a terminal. Its maker is a surrogate that is about to end, or
//! the session's leader when that has arrived.

use super::make::{ChildOptions, Group};
use super::orphans::{NAME, plain_child};
use super::{INIT, Surrogates};
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::task;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::{Mutex, OnceLock};

type Choose = Box<dyn Fn(Pid) -> Option<Pid> + Send + Sync>;

#[derive(Default)]
pub(super) struct Successors {
    choose: OnceLock<Choose>,
    /// Several threads can end one surrogate. None may do so while another has it make its successor.
    making: Mutex<()>,
}

impl Surrogates {
    /// Sets who tells which orphan a task should make the surrogate of. Only the first call counts.
    pub fn choose_successors_by(&self, choose: impl Fn(Pid) -> Option<Pid> + Send + Sync + 'static) {
        let _ = self.successors.choose.set(Box::new(choose));
    }

    pub(super) fn make_successor(&self, ending: Pid) -> io::Result<()> {
        let stands = || {
            matches!(
                self.hidden.acts_as(ending),
                Some(HiddenKind::Departed | HiddenKind::Relative)
            )
        };
        let Some(orphan) = stands().then(|| self.successor_of(ending)).flatten() else {
            return Ok(());
        };
        let _turn = lock(&self.successors.making);
        match self.nest.host_pid(ending)?.filter(|_| stands()) {
            Some(maker) => self.make_in_front(maker, false, orphan),
            None => Ok(()),
        }
    }

    /// The orphan whose surrogate this task should make.
    pub fn successor_of(&self, pid: Pid) -> Option<Pid> {
        self.successors.choose.get()?(pid)
    }

    /// Has the leader of a session make that surrogate as its sibling. Nothing happens unless it is a child of init.
    pub fn make_beside(&self, leader: Pid, orphan: Pid) -> io::Result<()> {
        let _turn = lock(&self.successors.making);
        let is_fit = |host: &i32| task(*host).is_some_and(|it| it.parent == INIT) && self.hidden.kind(leader).is_none();
        let maker = self.nest.host_pid(leader)?.filter(is_fit);
        maker.map_or(Ok(()), |maker| self.make_in_front(maker, true, orphan))
    }

    fn make_in_front(&self, maker: i32, is_sibling: bool, pid: Pid) -> io::Result<()> {
        if self.hidden.kind(pid).is_some() || self.nest.host_pid(pid)?.is_some() {
            return Ok(());
        }
        let options = ChildOptions {
            is_sibling,
            ..plain_child(Group::Inherited)
        };
        self.hidden.insert(pid, HiddenKind::Relative);
        let made = self.make_by(maker, pid, options, NAME);
        made.map(drop).inspect_err(|_| _ = self.hidden.remove(pid))
    }
}
