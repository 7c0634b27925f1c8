//! The daemons, which run the machines, and the network between them.

use crate::world::{Flaw, Pipe, Relay, Stage, World};
use dunlin_cluster::relay::{
    Access, Buffer, Chunk, Exchange, Exchanged, Near, News, Next, OriginHost, PumpHost, Side, Sizes, Update,
};
use std::io;
use std::net::Shutdown;

impl World<'_> {
    /// Makes a step of a pump, if one is due.
    pub fn step(&mut self, id: usize) {
        let (memory, now) = (&mut self.relays[id].memory, self.now);
        let is_due = memory.next != Next::OnChange || memory.is_woken;
        let Some(mut pump) = memory.pump.take_if(|_| is_due) else {
            return;
        };
        memory.is_woken = false;
        let Some(next) = Daemon::run(self, id, false, |daemon| pump.step(daemon, now)) else {
            return;
        };
        let relay = &mut self.relays[id];
        (relay.memory.pump, relay.memory.next) = (Some(pump), next.unwrap_or(Next::Soon));
        if let Next::Never(_) = relay.memory.next {
            (relay.has_ended, relay.proxy.input.is_shut) = (true, true);
            self.announce();
        }
    }

    /// Lets an export look at its original, or ends the journey of what it has found.
    pub fn watch(&mut self, id: usize) {
        if let Some(news) = self.relays[id].news.take() {
            if let News::Update(update) = &news
                && self.has_fault(300)
            {
                self.late_updates.push((id, update.clone()));
            }
            return match self.has_fault(100) {
                true => self.relays[id].news = Some(News::Wake),
                false => self.hear(id, news),
            };
        }
        let relay = &mut self.relays[id];
        let Some(mut origin) = relay.origin.take_if(|_| std::mem::take(&mut relay.has_changed)) else {
            return;
        };
        if let Some(news) = Daemon::run(self, id, true, |daemon| origin.look(daemon)) {
            let relay = &mut self.relays[id];
            (relay.origin, relay.news) = (Some(origin), news.unwrap_or(Some(News::Wake)));
        }
    }

    pub fn hear(&mut self, id: usize, news: News) {
        let memory = &mut self.relays[id].memory;
        memory.is_woken = true;
        memory.has_news |= match news {
            News::Wake => true,
            News::Update(update) => memory.update.replace(update).is_some(),
        };
    }

    pub fn deliver_late(&mut self) {
        if !self.late_updates.is_empty() && self.rng.chance(300) {
            let index = self.rng.below(self.late_updates.len() as u64) as usize;
            let (id, update) = self.late_updates.swap_remove(index);
            self.hear(id, News::Update(update));
        }
        if self.late.is_empty() {
            return;
        }
        let index = self.rng.below(self.late.len() as u64) as usize;
        let mut request = self.late.swap_remove(index);
        if self.setup.flaw == Some(Flaw::LateRequestsSeemNew) {
            request.sent_ns = self.now.as_nanos() as u64;
        }
        self.tally.late_requests += 1;
        // Nobody waits for the answer.
        let _ = self.exchange(&request);
    }

    fn exchange(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        let id = request.id as usize;
        if self.relays[id].has_ended {
            return Ok(None);
        }
        let mut origin = self.relays[id].origin.take().ok_or(io::ErrorKind::ResourceBusy)?;
        let reply = Daemon::run(self, id, true, |daemon| origin.exchange(daemon, request));
        let reply = reply.ok_or(io::ErrorKind::ConnectionReset)?;
        self.relays[id].origin = Some(origin);
        reply.map(Some)
    }
}

/// One side of a relay during a step or an exchange.
struct Daemon<'a, 'b> {
    world: &'a mut World<'b>,
    id: usize,
    is_origin: bool,
    /// How many daemons were killed on its node before it started.
    generation: u64,
}

impl<'a, 'b> Daemon<'a, 'b> {
    /// `None` if the daemon is killed meanwhile.
    fn run<T>(world: &'a mut World<'b>, id: usize, is_origin: bool, work: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let mut daemon = Daemon {
            world,
            id,
            is_origin,
            generation: 0,
        };
        daemon.generation = daemon.deaths();
        daemon.world.depth += 1;
        let result = work(&mut daemon);
        let is_alive = daemon.effect().is_ok();
        daemon.world.depth -= 1;
        daemon.world.tally.killed_in_a_step += u64::from(!is_alive);
        is_alive.then_some(result)
    }

    fn deaths(&self) -> u64 {
        match self.is_origin {
            true => self.world.deaths,
            false => self.world.relays[self.id].deaths,
        }
    }

    /// Comes before each effect, and lets the rest of the world go on. Fails if the daemon is dead.
    fn effect(&mut self) -> io::Result<&mut Relay> {
        while self.world.rng.chance(200) {
            self.world.event();
        }
        let relay = &self.world.relays[self.id];
        let seems_idle = relay.proxy.output.bytes.is_empty() && !relay.memory.is_sending;
        let holds = !seems_idle || relay.delivered == relay.written;
        self.world
            .check(holds, || "a proxy hides output that is on its way".into());
        match self.deaths() == self.generation {
            true => Ok(&mut self.world.relays[self.id]),
            false => Err(io::ErrorKind::Interrupted.into()),
        }
    }

    fn buffer(&mut self, buffer: Buffer) -> &mut (u64, Pipe) {
        &mut self.world.relays[self.id].buffers[usize::from(self.is_origin)][buffer as usize]
    }

    /// The pipe that this side takes bytes from.
    fn source(&mut self) -> &mut Pipe {
        match self.is_origin {
            true => &mut self.world.original.input,
            false => &mut self.world.relays[self.id].proxy.output,
        }
    }

    /// The pipe that this side delivers to.
    fn sink(&mut self) -> &mut Pipe {
        match self.is_origin {
            true => &mut self.world.original.output,
            false => &mut self.world.relays[self.id].proxy.input,
        }
    }

    fn rivals(&self) -> impl Iterator<Item = &Relay> {
        let all = self.world.relays.iter().enumerate();
        all.filter_map(|(id, relay)| (id != self.id && !relay.has_ended).then_some(relay))
    }
}

fn chunks(pipe: &mut Pipe, skip: u64) -> Vec<Chunk> {
    let slots = pipe
        .bytes
        .make_contiguous()
        .get(skip as usize..)
        .unwrap_or_default()
        .chunks(3);
    slots.map(|slot| Chunk(slot.to_vec())).collect()
}

impl Side for Daemon<'_, '_> {
    fn sizes(&self) -> Sizes {
        self.world.sizes
    }

    fn widen(&mut self) {
        self.world.tally.widened += 1;
        for buffer in [Buffer::Send, Buffer::Receive] {
            if self.effect().is_ok() {
                self.buffer(buffer).1.capacity = 24;
            }
        }
        if self.effect().is_ok() {
            self.source().capacity = self.source().capacity.max(24);
        }
    }

    fn has_no_reader(&mut self) -> io::Result<bool> {
        self.effect().map(|_| false)
    }

    fn has_no_writer(&mut self) -> io::Result<bool> {
        self.effect()?;
        Ok(self.source().is_shut)
    }

    fn load(&mut self, buffer: Buffer) -> io::Result<u64> {
        self.effect()?;
        Ok(self.buffer(buffer).0)
    }

    fn store(&mut self, buffer: Buffer, mut word: u64) -> io::Result<()> {
        self.effect()?;
        if self.world.setup.flaw == Some(Flaw::VoidIsNotStored) {
            word &= u64::MAX >> 1;
        }
        self.buffer(buffer).0 = word;
        Ok(())
    }

    fn length(&mut self, buffer: Buffer) -> io::Result<u64> {
        self.effect()?;
        Ok(self.buffer(buffer).1.bytes.len() as u64)
    }

    fn discard(&mut self, buffer: Buffer) -> io::Result<()> {
        loop {
            self.effect()?;
            if self.buffer(buffer).1.read(8).is_empty() {
                return Ok(());
            }
        }
    }

    fn take(&mut self, most: u64) -> io::Result<()> {
        self.effect()?;
        let most = most.min(self.buffer(Buffer::Send).1.room() as u64);
        let bytes = self.source().read(most as usize);
        self.buffer(Buffer::Send).1.bytes.extend(bytes);
        Ok(())
    }

    fn withdraw(&mut self) -> io::Result<()> {
        self.effect()?;
        let bytes = self.sink().read(usize::MAX);
        self.world.tally.withdrawn += bytes.len() as u64;
        self.buffer(Buffer::Send).1.bytes.extend(bytes);
        Ok(())
    }

    fn content(&mut self, skip: u64) -> io::Result<Vec<Chunk>> {
        self.effect()?;
        Ok(chunks(&mut self.buffer(Buffer::Send).1, skip))
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.effect()?;
        let pipe = &mut self.buffer(Buffer::Receive).1;
        let count = bytes.len().min(pipe.room());
        pipe.bytes.extend(&bytes[..count]);
        Ok(count)
    }

    fn deliver(&mut self, is_urgent: bool) -> io::Result<bool> {
        if !self.effect()?.is_open && !self.is_origin {
            return Ok(false);
        }
        let length = self.buffer(Buffer::Receive).1.bytes.len();
        if is_urgent && self.sink().room() < length {
            self.sink().capacity += length;
            self.world.tally.enlarged += 1;
        }
        let room = self.sink().room();
        let bytes = self.buffer(Buffer::Receive).1.read(room);
        if self.is_origin {
            self.world.relays[self.id].delivered += bytes.len() as u64;
        }
        self.sink().bytes.extend(bytes);
        Ok(true)
    }

    fn waiting(&mut self) -> io::Result<u64> {
        self.effect()?;
        // Both ends of a pipe count the same bytes.
        let is_reader = !self.is_origin && !self.world.setup.directions.writes;
        Ok(if is_reader { self.sink() } else { self.source() }.bytes.len() as u64)
    }

    fn peek(&mut self, skip: u64) -> io::Result<Vec<Chunk>> {
        self.effect()?;
        self.world.tally.copies += 1;
        Ok(chunks(self.source(), skip))
    }

    fn shut_down(&mut self, how: Shutdown) -> io::Result<()> {
        self.effect()?;
        if how == Shutdown::Write {
            self.sink().is_shut = true;
            // A socket wakes its own watchers, too.
            self.world.relays[self.id].memory.is_woken = true;
        }
        Ok(())
    }
}

impl OriginHost for Daemon<'_, '_> {
    fn side(&mut self) -> &mut impl Side {
        self
    }

    fn try_exclusive(&mut self) -> io::Result<()> {
        self.effect()?;
        let has_reader = self.world.is_used(None) && self.world.setup.flaw != Some(Flaw::ReadersAreOverlooked);
        if !has_reader && self.rivals().next().is_none() {
            self.world.relays[self.id].is_exclusive = true;
        }
        Ok(())
    }

    fn end_exclusive(&mut self) -> io::Result<()> {
        self.effect()?.is_exclusive = false;
        self.world.announce();
        Ok(())
    }

    fn access(&mut self) -> Access {
        match (
            self.world.relays[self.id].is_exclusive,
            self.rivals().any(|rival| rival.is_exclusive),
        ) {
            (true, _) => Access::Exclusive,
            (false, true) => Access::Barred,
            (false, false) => Access::Shared,
        }
    }
}

impl PumpHost for Daemon<'_, '_> {
    fn side(&mut self) -> &mut impl Side {
        self
    }

    fn near(&mut self) -> io::Result<Option<Near>> {
        let relay = self.effect()?;
        Ok(relay.is_open.then_some(Near {
            unread: relay.proxy.input.bytes.len() as u64,
            shutdown: (relay.proxy.input.is_shut, relay.proxy.output.is_shut),
        }))
    }

    fn demand(&mut self) -> u64 {
        let mut processes = self.world.processes.iter();
        let reader = processes.find(|process| process.place == Some(self.id) && process.stage == Stage::Running);
        let wanted = reader.map_or(0, |reader| reader.wanted);
        self.world.tally.demands += u64::from(wanted > 0);
        wanted
    }

    fn take_news(&mut self) -> bool {
        let is_heard = self.world.setup.flaw != Some(Flaw::NewsIsDropped);
        let relay = self.effect();
        relay.is_ok_and(|relay| std::mem::take(&mut relay.memory.has_news)) && is_heard
    }

    fn take_update(&mut self) -> Option<Update> {
        let memory = &mut self.effect().ok()?.memory;
        let (mut update, asked_ns) = (memory.update.take()?, memory.asked_ns);
        self.world.tally.updates += u64::from(update.after_ns == asked_ns);
        if self.world.setup.flaw == Some(Flaw::LateUpdatesSeemNew) {
            update.after_ns = asked_ns;
        }
        (self.world.setup.flaw != Some(Flaw::UpdatesAreDropped)).then_some(update)
    }

    fn ask(&mut self, request: &Exchange) -> io::Result<Option<Exchanged>> {
        self.effect()?.memory.asked_ns = request.sent_ns;
        // A request that is kept here is late if it is lost below, and else repeated.
        if self.world.has_fault(100) {
            self.world.late.push(request.clone());
        }
        if self.world.has_fault(100) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let reply = self.world.exchange(request);
        match self.world.has_fault(100) {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => reply,
        }
    }

    fn set_sending(&mut self, is_sending: bool) {
        if let Ok(relay) = self.effect() {
            relay.memory.is_sending = is_sending;
        }
    }

    fn open_ticket(&mut self) -> Option<u64> {
        let memory = &self.effect().ok()?.memory;
        (memory.asked > memory.flushed).then_some(memory.asked)
    }

    fn end_flush(&mut self, ticket: u64, owns_input: bool) {
        if let Ok(relay) = self.effect() {
            (relay.memory.flushed, relay.memory.owns_input) = (ticket, owns_input);
        }
    }

    fn retire(&mut self) -> io::Result<bool> {
        self.effect().map(|_| true)
    }
}
