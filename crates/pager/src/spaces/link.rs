//! The store for one image: two connections to its holder, which are made again whenever they break.
//!
//! Nothing is requested before both connections have passed their hello. Requests on a broken connection are handed
//! back. The link tries to connect for ever, at a limited rate, because the program can only wait.

use super::Connect;
use super::dial::{WINDOW, connect_both};
use super::stock::Stock;
use super::store::{Arrival, Store, Urgency};
use crate::bell::Bell;
use crate::lane::{Compared, Lane, Reply};
use crate::pool::Pool;
use dunlin_cluster::page_map::{PAGE, Want};
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::{self, ClientId};
use dunlin_transport::Channel;
use rustix::event::PollFlags;
use rustix::fd::{AsFd, BorrowedFd};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

/// The same while a program faults. With few CPUs, the holder or the pager keeps its CPU until it has handled all
/// requests, so there must be fewer.
const NARROW_WINDOW: usize = 2;
/// The first and the longest pause between two attempts to connect.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// The connections to the holder of one image.
pub(super) struct Link {
    image: ImageId,
    client: ClientId,
    connect: Arc<Connect>,
    bell: Arc<Bell>,
    state: State,
    backoff: Duration,
    releasing: bool,
    /// The ranges to scan when the link is up.
    survey: Vec<(u64, u64)>,
    /// By the shared address of their memory.
    stocks: BTreeMap<u64, Stock>,
    is_comparing: bool,
}

enum State {
    /// A thread is connecting and sends its result here.
    Connecting(Receiver<io::Result<(Channel, Channel)>>),
    Up(Box<Lanes>),
    /// Connect again at this time.
    Pausing(Instant),
    /// The connection broke, and [`Link::take`] has to report it.
    Broken {
        asked: Vec<Want>,
        why: String,
    },
    Released,
}

struct Lanes {
    faults: Lane,
    bulk: Lane,
    /// Whether to send bulk requests now. They are sent in batches: from when half of the window is answered until it
    /// is full. So one write carries many requests, and the holder wakes once for all of them.
    filling: bool,
    window: usize,
}

impl Link {
    pub(super) fn new(image: ImageId, client: ClientId, connect: Arc<Connect>, bell: Arc<Bell>) -> Link {
        let mut link = Link {
            image,
            client,
            connect,
            bell,
            state: State::Released,
            backoff: BACKOFF.0,
            releasing: false,
            survey: Vec::new(),
            stocks: BTreeMap::new(),
            is_comparing: false,
        };
        link.start();
        link
    }

    /// Waits for the first attempt to connect, at most until `deadline`. Returns `false` if that attempt has failed.
    pub(super) fn await_connection(&mut self, deadline: Instant, pool: &mut Pool) -> bool {
        let State::Connecting(result) = &self.state else {
            return false;
        };
        match result.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(streams) => streams.is_ok_and(|streams| self.set_up(streams, pool)),
            Err(_) => true,
        }
    }

    fn start(&mut self) {
        let (send, receive) = channel();
        let (image, client, connect, bell) = (self.image, self.client, self.connect.clone(), self.bell.clone());
        let work = move || {
            // This fails if the family has ended meanwhile.
            let _ = send.send(connect_both(image, client, &*connect));
            bell.ring();
        };
        self.state = match dunlin_sys::threads::spawn("dunlin-connect", work) {
            Ok(_) => State::Connecting(receive),
            Err(e) => State::Broken {
                asked: Vec::new(),
                why: e.to_string(),
            },
        };
    }

    fn fail(&mut self, why: io::Error, pool: &mut Pool) {
        // The holder's next daemon may be an older one, which cannot compare.
        self.stocks.clear();
        let asked = match std::mem::replace(&mut self.state, State::Released) {
            State::Up(lanes) => {
                let mut asked = lanes.faults.unanswered(pool);
                asked.extend(lanes.bulk.unanswered(pool));
                asked
            }
            State::Connecting(_) | State::Pausing(_) | State::Broken { .. } | State::Released => Vec::new(),
        };
        self.state = State::Broken {
            asked,
            why: why.to_string(),
        };
    }

    fn lane(&mut self, urgency: Urgency) -> Option<&mut Lane> {
        match (&mut self.state, urgency) {
            (State::Up(lanes), Urgency::Now) => Some(&mut lanes.faults),
            (State::Up(lanes), Urgency::Later) => Some(&mut lanes.bulk),
            (State::Connecting(_) | State::Pausing(_) | State::Broken { .. } | State::Released, _) => None,
        }
    }

    fn set_up(&mut self, (faults, bulk): (Channel, Channel), pool: &mut Pool) -> bool {
        let bulk = match Lane::with_reader(bulk, self.bell.clone(), pool) {
            Ok(bulk) => bulk,
            Err(error) => {
                self.fail(error, pool);
                return false;
            }
        };
        let mut lanes = Lanes {
            faults: Lane::new(faults, pool),
            bulk,
            filling: true,
            window: WINDOW,
        };
        for (start, pages) in &self.survey {
            lanes.bulk.ask_scan(*start, *pages);
        }
        if self.releasing {
            lanes.bulk.ask_release();
        }
        self.state = State::Up(Box::new(lanes));
        true
    }

    /// The stock that may have the pages of a request, and the number of the first page in it.
    fn stock_for(&mut self, want: Want) -> Option<(&mut Stock, u64)> {
        let (at, stock) = self.stocks.range_mut(..=want.source).next_back()?;
        Some((stock, (want.source - at) / PAGE))
    }

    /// Adds the pages that the holder has left out of a reply.
    fn complete(&mut self, want: Want, sent: u64, compared: Compared, data: &mut [u8]) -> io::Result<()> {
        if compared.have != 0 {
            let (stock, first) = self.stock_for(want).ok_or(io::ErrorKind::NotFound)?;
            stock.complete(first, compared.same, sent, data)?;
            stock.free(first, compared.have);
        }
        Ok(())
    }

    fn note_scanned(&mut self, from: u64, to: u64, last: bool) {
        // Drop the range that was answered, so that it is not scanned again after the next break.
        self.survey.retain_mut(|(start, pages)| {
            let end = *start + *pages * pages::PAGE_BYTES as u64;
            if *start == from {
                *start = to;
                *pages = (end - to) / pages::PAGE_BYTES as u64;
                return !last && *pages > 0;
            }
            true
        });
    }
}

impl Store for Link {
    fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_)) && !self.releasing
    }

    fn has_room(&self) -> bool {
        match &self.state {
            State::Up(lanes) => lanes.filling && !self.releasing,
            State::Connecting(_) | State::Pausing(_) | State::Broken { .. } | State::Released => false,
        }
    }

    fn narrow(&mut self, narrow: bool) {
        if let State::Up(lanes) = &mut self.state {
            lanes.window = if narrow { NARROW_WINDOW } else { WINDOW };
        }
    }

    fn add_stock(&mut self, at: u64, stock: Stock) {
        self.stocks.insert(at, stock);
    }

    fn request(&mut self, want: Want, urgency: Urgency) {
        let reserved = self
            .stock_for(want)
            .map(|(stock, first)| stock.reserve(first, want.pages));
        let (have, digests) = reserved.unwrap_or_default();
        if let Some(lane) = self.lane(urgency) {
            lane.ask_pages(want, have, &digests);
        }
        if let State::Up(lanes) = &mut self.state {
            lanes.filling &= lanes.bulk.outstanding() < lanes.window;
        }
    }

    fn is_idle(&self) -> bool {
        match &self.state {
            State::Up(lanes) => lanes.faults.outstanding() == 0 && lanes.bulk.outstanding() == 0,
            State::Connecting(_) | State::Pausing(_) | State::Broken { .. } | State::Released => false,
        }
    }

    fn has_bulk(&self) -> bool {
        matches!(&self.state, State::Up(lanes) if lanes.bulk.outstanding() > 0)
    }

    fn is_comparing(&self) -> bool {
        self.is_comparing
    }

    fn is_urgent(&self) -> bool {
        match &self.state {
            State::Up(lanes) => lanes.faults.outstanding() > 0,
            State::Connecting(_) | State::Pausing(_) | State::Broken { .. } | State::Released => false,
        }
    }

    fn arrives_soon(&self, source: u64) -> bool {
        match &self.state {
            // A bulk reply can take a millisecond.
            State::Up(lanes) => lanes.faults.has_asked_for(source),
            State::Connecting(_) | State::Pausing(_) | State::Broken { .. } | State::Released => false,
        }
    }

    fn survey(&mut self, ranges: Vec<(u64, u64)>) {
        if let Some(lane) = self.lane(Urgency::Later) {
            ranges.iter().for_each(|(start, pages)| lane.ask_scan(*start, *pages));
        }
        self.survey.extend(ranges);
    }

    fn release(&mut self) {
        if !self.releasing {
            self.releasing = true;
            if let Some(lane) = self.lane(Urgency::Later) {
                lane.ask_release();
            }
        }
    }

    fn flush(&mut self) {
        if let State::Up(lanes) = &mut self.state {
            // If the connection is broken, reading from it reports the error.
            let _ = lanes.faults.flush().and_then(|()| lanes.bulk.flush());
        }
    }

    fn poll_set<'a>(&'a self, add: &mut dyn FnMut(BorrowedFd<'a>, PollFlags)) {
        if let State::Up(lanes) = &self.state {
            // The thread that reads the bulk rings the bell.
            for (lane, read) in [(&lanes.faults, true), (&lanes.bulk, false)] {
                let mut flags = PollFlags::empty();
                flags.set(PollFlags::IN, read);
                flags.set(PollFlags::OUT, lane.wants_to_write());
                if !flags.is_empty() {
                    add(lane.as_fd(), flags);
                }
            }
        }
    }

    fn is_ready(&self, bulk: bool) -> bool {
        match &self.state {
            State::Up(lanes) => lanes.faults.has_surplus() || bulk && lanes.bulk.has_surplus(),
            State::Broken { .. } => true,
            State::Connecting(_) | State::Pausing(_) | State::Released => false,
        }
    }

    fn next_tick(&self) -> Option<Duration> {
        match &self.state {
            State::Pausing(until) => Some(until.saturating_duration_since(Instant::now())),
            State::Connecting(_) | State::Up(_) | State::Broken { .. } | State::Released => None,
        }
    }

    fn tick(&mut self, now: Instant) {
        if matches!(&self.state, State::Pausing(until) if *until <= now) {
            self.start();
        }
    }

    fn take(&mut self, urgency: Urgency, pool: &mut Pool) -> Option<Arrival> {
        match &mut self.state {
            State::Connecting(result) => match result.try_recv() {
                Ok(Ok(streams)) => {
                    if self.set_up(streams, pool) {
                        return Some(Arrival::Up);
                    }
                }
                // The holder has released our claim, but its answer was lost.
                Ok(Err(e)) if self.releasing && e.kind() == io::ErrorKind::NotFound => {
                    self.state = State::Released;
                    return Some(Arrival::Released);
                }
                Ok(Err(e)) => self.fail(e, pool),
                Err(TryRecvError::Disconnected) => self.fail(io::ErrorKind::Other.into(), pool),
                Err(TryRecvError::Empty) => return None,
            },
            State::Up(lanes) => {
                let lane = match urgency {
                    Urgency::Now => &mut lanes.faults,
                    Urgency::Later => &mut lanes.bulk,
                };
                let received = lane.flush().and_then(|()| lane.receive(pool));
                // Whatever arrived, there must be room for requests while none is in flight.
                lanes.filling |= lanes.bulk.outstanding() <= lanes.window / 2;
                match received {
                    Ok(None) => return None,
                    Ok(Some(Reply::Pages {
                        want,
                        present,
                        mut data,
                        compared,
                    })) => {
                        // Reset the pause only now. Otherwise a holder that accepts connections and breaks them would
                        // be called at full speed.
                        self.backoff = BACKOFF.0;
                        if urgency == Urgency::Later && present | compared.same != 0 {
                            self.is_comparing = compared.same.count_ones() > present.count_ones();
                        }
                        let Err(error) = self.complete(want, present, compared, &mut data) else {
                            let present = present | compared.same;
                            return Some(Arrival::Pages { want, present, data });
                        };
                        self.fail(error, pool);
                        if let State::Broken { asked, .. } = &mut self.state {
                            asked.push(want);
                        }
                    }
                    Ok(Some(Reply::Scan {
                        from,
                        to,
                        present,
                        last,
                    })) => {
                        self.note_scanned(from, to, last);
                        return Some(Arrival::Known { from, to, present });
                    }
                    Ok(Some(Reply::Released)) => {
                        self.state = State::Released;
                        return Some(Arrival::Released);
                    }
                    Err(e) => self.fail(e, pool),
                }
            }
            State::Pausing(_) | State::Released => return None,
            State::Broken { .. } => {}
        }
        if let State::Broken { asked, why } = &mut self.state {
            let arrival = Arrival::Down {
                asked: std::mem::take(asked),
                why: std::mem::take(why),
            };
            self.state = State::Pausing(Instant::now() + self.backoff);
            self.backoff = (self.backoff * 2).min(BACKOFF.1);
            return Some(arrival);
        }
        None
    }
}
