//! Runs the server's followers and the ledgers of two clients against a model of both kernels, one random step at a time.
//!
//! Replies overtake each other and the changes, and periods end at any step. The model leaves out time: a client has dropped
//! its caches before the server gives up on it, and the walk of a path outlasts neither a heartbeat nor a period.

use crate::client::ledger::{Ledger, Stale};
use crate::server::followers::{Followers, Interest};
use dunlin_files::wire::{Changes, EntryName, Grant, Stamp};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

/// The node 0 is a directory with one name. The others are files.
const DIRECTORY: u64 = 0;
const NODES: usize = 3;
const NAME: &[u8] = b"name";
/// Another name in that directory. No client caches it.
const SCRATCH: &[u8] = b"scratch";
const THREAD: u32 = 1;
const PURPOSE: (u32, u32) = (0, 0);

#[derive(Default)]
struct World {
    random: DefaultHasher,
    followers: Followers,
    files: [File; NODES],
    /// The events that were not read yet: a watch descriptor, and a name unless it is of a file.
    events: Vec<(i32, &'static [u8])>,
    last_number: u64,
    clients: [Client; 2],
    /// How often a cached name, cached attributes and cached pages were checked, and a spare was used.
    checked: [u64; 4],
}

#[derive(Default)]
struct File {
    /// It grows with each change. For the directory, it stands for where the name leads.
    changed: u64,
    content: u64,
    watch: Option<i32>,
    /// By handle.
    leases: BTreeSet<u64>,
    writer: Writer,
}

#[derive(Default, PartialEq)]
enum Writer {
    #[default]
    None,
    Waits(Vec<(u64, Stamp)>),
    Writes,
}

#[derive(Default)]
struct Client {
    ledger: Ledger,
    /// What the kernel has cached.
    name: Option<u64>,
    attributes: BTreeMap<u64, u64>,
    pages: BTreeMap<u64, u64>,
    /// The node of each handle, and whether reads use the pages.
    handles: BTreeMap<u64, (u64, bool)>,
    link: Link,
    calls: Vec<Call>,
    /// Whether the walk that is under way has met a wrong name.
    walk: Option<bool>,
    /// The name that its call is changing. Only a change of [`SCRATCH`] succeeds.
    changing: Option<&'static [u8]>,
}

/// The connection for changes.
#[derive(Default)]
enum Link {
    #[default]
    None,
    Idle(Stamp),
    Sent(Changes),
    Dropping(Stamp, Vec<Stale>),
    Confirmed(Stamp),
    Ending(Vec<Stale>),
    Ended,
}

#[derive(Clone, Copy)]
enum Kind {
    Lookup,
    Attributes,
    Open(u64),
    Renew(u64),
}

/// The server takes the stamp, adds the watch, and reads the file in three steps. The fourth brings the reply.
struct Call {
    kind: Kind,
    node: u64,
    step: u8,
    stamp: Option<Stamp>,
    changed: u64,
}

impl Client {
    fn drop_attributes(&mut self, stale: &[Stale]) {
        let is_stale = |node: &u64| stale.iter().any(|it| it.node == *node && it.attributes);
        self.attributes.retain(|node, _| !is_stale(node));
    }

    fn drop_names(&mut self, stale: &[Stale]) {
        self.name.take_if(|_| stale.iter().any(|it| !it.names.is_empty()));
        self.ledger.confirm();
    }

    fn note(&mut self, node: u64, changed: u64, is_granted: bool) {
        match is_granted && self.ledger.add_attributes(node) {
            true => self.attributes.insert(node, changed),
            false => self.attributes.remove(&node),
        };
    }

    /// A handle has the number of its opening.
    fn open(&mut self, node: u64, handle: u64, grant: Option<Grant>) {
        let version = self.ledger.accept_content(node, grant);
        self.handles.insert(handle, (node, version.is_some()));
        match version {
            None if self.ledger.open_direct(node, handle, false) => _ = self.attributes.remove(&node),
            Some(version) if !self.ledger.lease(node, handle, version) => {
                self.pages.remove(&node);
                self.attributes.remove(&node);
                self.ledger.emptied(node, handle, version);
            }
            _ => {}
        }
    }

    fn take_reply(&mut self, call: &Call) {
        let (node, changed) = (call.node, call.changed);
        let grant = call.stamp.map(|stamp| Grant {
            stamp,
            name: true,
            attributes: true,
            content: Some(changed),
            opening: true,
        });
        let is_granted = self.ledger.accept(grant).is_some();
        match call.kind {
            Kind::Lookup if is_granted => {
                self.ledger.add_name(node, NAME);
                self.name = Some(changed);
            }
            Kind::Lookup => self.name = None,
            Kind::Attributes => self.note(node, changed, is_granted),
            Kind::Open(handle) => {
                self.open(node, handle, grant);
                self.ledger.add_spare(node, handle, PURPOSE, grant);
            }
            Kind::Renew(handle) if is_granted && self.ledger.lease(node, handle, changed) => {
                self.note(node, changed, true)
            }
            Kind::Renew(_) => {
                self.pages.remove(&node);
                self.attributes.remove(&node);
            }
        }
    }
}

impl World {
    fn below(&mut self, limit: usize) -> usize {
        self.random.write_u8(0);
        self.random.finish() as usize % limit
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn collect(&mut self) {
        for (watch, name) in std::mem::take(&mut self.events) {
            if !self.followers.takes_for_own(watch, name) {
                self.fire([watch]);
            }
        }
    }

    fn fire(&mut self, watches: impl IntoIterator<Item = i32>) {
        for watch in watches {
            self.followers.fire(watch);
            self.files[DIRECTORY as usize].watch.take_if(|it| *it == watch);
        }
    }

    /// Begins or ends a call that changes a name.
    fn change_name(&mut self, who: usize) {
        let at = |name: &[u8]| EntryName {
            parent: DIRECTORY,
            name: name.to_vec(),
        };
        self.collect();
        if let Some(name) = self.clients[who].changing.take() {
            let seen_by = self.followers.decide(who as u64, &at(name));
            return self.fire(seen_by.filter(|_| name == NAME));
        }
        let name = [NAME, SCRATCH][self.below(2)];
        self.clients[who].changing = Some(name);
        self.followers.expect(who as u64, at(name));
        self.events.extend(
            self.files[DIRECTORY as usize]
                .watch
                .zip((name == SCRATCH).then_some(name)),
        );
    }

    fn stamp(&mut self, holder: u64) -> Option<Stamp> {
        self.collect();
        self.followers.stamp(holder)
    }

    fn change(&mut self, node: usize) {
        self.files[node].changed += 1;
        let watch = &mut self.files[node].watch;
        self.events.extend(match node as u64 {
            DIRECTORY => watch.zip(Some(NAME)),
            _ => watch.take().zip(Some(&[][..])),
        });
    }

    /// A program at home opens a file for writing, writes, or closes it.
    fn write(&mut self, node: usize) {
        match &self.files[node].writer {
            Writer::None if self.files[node].leases.is_empty() => self.files[node].writer = Writer::Writes,
            Writer::None => {
                self.followers.announce(&[node as u64]);
                self.collect();
                self.files[node].writer = Writer::Waits(self.followers.stamps());
            }
            Writer::Waits(due) if due.iter().any(|it| self.followers.is_behind(it.0, it.1)) => {}
            Writer::Waits(_) => (self.files[node].leases, self.files[node].writer) = (BTreeSet::new(), Writer::Writes),
            Writer::Writes => {
                self.files[node].content += 1;
                self.change(node);
                if self.below(2) == 0 {
                    self.files[node].writer = Writer::None;
                }
            }
        }
    }

    fn remove(&mut self, holder: u64) {
        for watch in self.followers.remove(holder) {
            self.files
                .iter_mut()
                .for_each(|it| _ = it.watch.take_if(|it| *it == watch));
        }
    }

    fn advance_link(&mut self, who: usize) {
        let (holder, number, ends) = (who as u64, self.number(), self.below(40) == 0);
        let client = &mut self.clients[who];
        let is_walking = client.walk.is_some();
        self.clients[who].link = match std::mem::take(&mut client.link) {
            Link::None => Link::Idle(self.followers.begin(holder, number)),
            Link::Idle(_) | Link::Sent(_) | Link::Confirmed(_) if ends && !is_walking => {
                let stale = client.ledger.end();
                client.drop_attributes(&stale);
                Link::Ending(stale)
            }
            Link::Idle(first) => Link::Sent(self.followers.take_queued(holder, first, 100).expect("it follows")),
            Link::Sent(changes) if changes.nodes.is_empty() && is_walking => Link::Sent(changes),
            Link::Sent(changes) => {
                let stale = client.ledger.receive(&changes);
                client.drop_attributes(&stale);
                Link::Dropping(changes.stamp, stale)
            }
            Link::Dropping(stamp, stale) => {
                client.drop_names(&stale);
                Link::Confirmed(stamp)
            }
            Link::Confirmed(stamp) => {
                self.followers.confirm(holder, stamp);
                Link::Idle(stamp)
            }
            Link::Ending(stale) if is_walking => Link::Ending(stale),
            Link::Ending(stale) => {
                client.drop_names(&stale);
                Link::Ended
            }
            Link::Ended => {
                self.remove(holder);
                Link::None
            }
        };
    }

    fn advance_call(&mut self, who: usize) {
        let index = self.below(self.clients[who].calls.len());
        let (holder, mut call) = (who as u64, self.clients[who].calls.swap_remove(index));
        let (present, watch) = (self.stamp(holder), self.number() as i32);
        let file = &mut self.files[call.node as usize];
        match (call.step, call.kind) {
            (0, _) => call.stamp = present,
            (1, _) if present.is_none() => call.stamp = None,
            (1, _) => {
                let watch = *file.watch.get_or_insert(watch);
                let interest = if call.node == DIRECTORY {
                    Interest::Directory
                } else {
                    Interest::File
                };
                self.followers.add((holder, call.node), watch, interest);
            }
            (2, Kind::Open(handle) | Kind::Renew(handle)) => {
                call.changed = file.changed;
                call.stamp = call
                    .stamp
                    .filter(|it| file.writer == Writer::None && Some(*it) == present);
                file.leases.extend(call.stamp.map(|_| handle));
            }
            (2, _) => call.changed = file.changed,
            _ => return self.clients[who].take_reply(&call),
        }
        call.step += 1;
        self.clients[who].calls.push(call);
    }

    fn ask(&mut self, who: usize, kind: Kind, node: u64) {
        if self.clients[who].calls.len() < 3 {
            self.clients[who].calls.push(Call {
                kind,
                node,
                step: 0,
                stamp: None,
                changed: 0,
            });
        }
    }

    /// Reads through a handle, or closes it.
    fn use_handle(&mut self, who: usize) -> Result<(), &'static str> {
        let (index, closes) = (self.below(self.clients[who].handles.len()), self.below(6) == 0);
        let client = &mut self.clients[who];
        let (&handle, &(node, is_cached)) = client.handles.iter().nth(index).expect("a handle");
        let file = &mut self.files[node as usize];
        let is_renewed = |call: &Call| matches!(call.kind, Kind::Renew(other) if other == handle);
        if closes && !client.calls.iter().any(is_renewed) {
            client.handles.remove(&handle);
            if client.ledger.close(node, handle) {
                client.attributes.remove(&node);
            }
            if !client.ledger.keep_spare(node, handle) {
                file.leases.remove(&handle);
            }
        } else if is_cached && client.attributes.contains_key(&node) {
            self.checked[2] += u64::from(client.pages.contains_key(&node));
            if *client.pages.entry(node).or_insert(file.content) != file.content {
                return Err("a read has got old pages");
            }
        } else if client.ledger.lacks_lease(node, handle) {
            self.ask(who, Kind::Renew(handle), node);
        }
        Ok(())
    }

    /// Walks a path through the cached name, or makes the call at its end.
    fn walk(&mut self, who: usize) -> Result<(), &'static str> {
        self.collect();
        self.fire(self.followers.undecided());
        let (client, present) = (&mut self.clients[who], self.files[DIRECTORY as usize].changed);
        let Some(was_wrong) = client.walk.take() else {
            client.walk = client.name.map(|name| name != present);
            return Ok(());
        };
        let known = client.ledger.known_to(THREAD, false);
        let passes = known.is_none_or(|known| self.followers.has_right_names(who as u64, known));
        self.checked[0] += u64::from(passes);
        match passes && was_wrong {
            true => Err("a call has used an old name"),
            false => Ok(()),
        }
    }

    /// What the barrier promises.
    fn check_settled(&mut self) -> Result<(), &'static str> {
        if !self.events.is_empty() || !self.followers.are_settled() {
            return Ok(());
        }
        for client in &self.clients {
            self.checked[1] += client.attributes.len() as u64;
            let mut all = client
                .attributes
                .iter()
                .chain(client.name.iter().map(|it| (&DIRECTORY, it)));
            if all.any(|(node, changed)| self.files[*node as usize].changed != *changed) {
                return Err("a cache is old after the barrier");
            }
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), &'static str> {
        let (who, file, handle) = (self.below(2), 1 + self.below(NODES - 1), self.number());
        let client = &self.clients[who];
        let (has_calls, handles) = (!client.calls.is_empty(), client.handles.len());
        match self.below(64) {
            0 => self.change(DIRECTORY as usize),
            1 => self.change(file),
            2 => self.write(file),
            3..6 if self.files[file].writer != Writer::None => self.write(file),
            6 => self.collect(),
            7..9 => self.ask(who, Kind::Lookup, DIRECTORY),
            9..12 => self.ask(who, Kind::Attributes, file as u64),
            12..14 if handles < 3 => match self.clients[who].ledger.take_spare(file as u64, PURPOSE, THREAD) {
                Some((opening, grant)) => {
                    self.checked[3] += 1;
                    self.clients[who].open(file as u64, opening, Some(grant));
                }
                None => self.ask(who, Kind::Open(handle), file as u64),
            },
            14..18 => self.walk(who)?,
            18..26 if handles > 0 => self.use_handle(who)?,
            26 => self.change_name(who),
            27..40 => self.advance_link(who),
            40.. if has_calls => self.advance_call(who),
            _ => {}
        }
        self.check_settled()
    }
}

#[test]
fn no_client_uses_what_has_changed() {
    let setting = |name, otherwise| std::env::var(name).map_or(otherwise, |it| it.parse::<u64>().expect("a number"));
    let (first, seeds, mut checked) = (setting("DUNLIN_FIRST", 0), setting("DUNLIN_SEEDS", 500), [0; 4]);
    for seed in first..first + seeds {
        let mut world = World {
            checked,
            ..World::default()
        };
        world.random.write_u64(seed);
        for step in 0..3000 {
            assert_eq!(world.step(), Ok(()), "DUNLIN_FIRST={seed}, step {step}");
        }
        checked = world.checked;
    }
    assert!(
        checked.iter().all(|count| *count > seeds),
        "caches were seldom used: {checked:?}"
    );
}
