//! Hears of the closes that poll(2) does not show: those of a listener, of a datagram socket's peer, and of a named pipe's reader.
//!
//! A descriptor of such an object would keep it open, and a watch of inotify(7) does not. A node may have no watch left, so each
//! user of this module can also poll.

use crate::Relays;
use dunlin_peers::timers::Timer;
use dunlin_process::files::proc_fd;
use dunlin_sys::mutex::lock;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};

/// What a close causes, for the relay with this id. The kernel reports a close just before it releases the file.
pub(crate) type OnClose = fn(&Relays, u64);

#[derive(Default)]
pub(crate) struct Closes {
    /// Is made for the first watch, because all nodes of a lab share root's limit of instances.
    instance: Mutex<Option<Arc<Instance>>>,
}

struct Instance {
    fd: OwnedFd,
    /// By the number of the watch, and the id of the relay.
    actions: Mutex<BTreeMap<(i32, u64), OnClose>>,
    /// Held from the read of an event until it has been acted on.
    reading: Mutex<()>,
}

/// The watch ends when this is dropped.
pub(crate) struct CloseWatch {
    instance: Arc<Instance>,
    key: (i32, u64),
}

impl Closes {
    /// Watches the file behind a descriptor. The kernel checks the permission, so this can wait for a file system.
    pub fn watch(relays: &Relays, file: BorrowedFd<'_>, id: u64, action: OnClose) -> Option<CloseWatch> {
        let add = || {
            let instance = relays.closes.open(relays)?;
            let number = inotify::add_watch(&instance.fd, proc_fd(&file), WatchFlags::CLOSE)?;
            lock(&instance.actions).insert((number, id), action);
            let key = (number, id);
            io::Result::Ok(CloseWatch { instance, key })
        };
        add()
            .inspect_err(|error| tracing::debug!(%error, "a relay polls for a close"))
            .ok()
    }

    /// Acts on all closes that have returned to their programs. Returns `false` if nothing is watched.
    pub fn catch_up(relays: &Relays) -> bool {
        let instance = lock(&relays.closes.instance).clone();
        let watching = instance.filter(|it| !lock(&it.actions).is_empty());
        watching.inspect(|it| it.act(relays)).is_some()
    }

    fn open(&self, relays: &Relays) -> io::Result<Arc<Instance>> {
        let mut kept = lock(&self.instance);
        if let Some(instance) = &*kept {
            return Ok(instance.clone());
        }
        let instance = Arc::new(Instance {
            fd: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            actions: Mutex::default(),
            reading: Mutex::default(),
        });
        let (relays, read) = (relays.me.upgrade().ok_or(io::ErrorKind::NotFound)?, instance.clone());
        let timer = Timer::new("closes").woken_by_input(instance.fd.try_clone()?);
        timer.run(&relays, move |relays| read.act(relays))?;
        Ok(kept.insert(instance).clone())
    }
}

impl Instance {
    fn act(&self, relays: &Relays) {
        let (_reading, mut buffer) = (lock(&self.reading), [MaybeUninit::uninit(); 4096]);
        let mut events = inotify::Reader::new(&self.fd, &mut buffer);
        while let Ok(event) = events.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                lock(&self.actions).clear();
            } else if event
                .events()
                .intersects(ReadFlags::CLOSE_WRITE | ReadFlags::CLOSE_NOWRITE)
            {
                let due = actions_of(&lock(&self.actions), event.wd());
                due.into_iter().for_each(|(id, action)| action(relays, id));
            }
            // One read only. A user who keeps closing a named pipe must not keep the caller here.
            if events.is_buffer_empty() {
                return;
            }
        }
    }
}

fn actions_of(all: &BTreeMap<(i32, u64), OnClose>, number: i32) -> Vec<(u64, OnClose)> {
    let own = all.range((number, 0)..=(number, u64::MAX));
    own.map(|((_, id), action)| (*id, *action)).collect()
}

impl CloseWatch {
    /// `false` if the kernel has dropped events.
    pub fn is_reliable(&self) -> bool {
        lock(&self.instance.actions).contains_key(&self.key)
    }
}

impl Drop for CloseWatch {
    fn drop(&mut self) {
        let mut actions = lock(&self.instance.actions);
        actions.remove(&self.key);
        if actions_of(&actions, self.key.0).is_empty() {
            // This fails if the file has gone.
            let _ = inotify::remove_watch(&self.instance.fd, self.key.0);
        }
    }
}
