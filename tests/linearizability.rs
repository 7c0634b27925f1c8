//! Clients ask where processes are, move them and kill them, on all nodes at once, while nodes lose their link or their power
//! and daemons are killed. There must be one order of all that, in which each client is told the truth.
//!
//! stateright looks for that order. A question without an answer may have had its effect at any time after it, or never.
//! `DUNLIN_SEED` chooses what the clients do and what breaks.

use crate::support::chance::rng::Rng;
use dunlin_lab::control::Connection;
use dunlin_lab::harness::request;
use dunlin_lab::{Lab, Options};
use dunlin_proto::control::{FailureKind, MoveRequest, Reply, Request, WaitFor};
use dunlin_proto::ids::Pid;
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};
use std::fmt::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PROCESSES: usize = 6;
const CLIENTS: u64 = 3;
/// How many things break, one after the other.
const FAULTS: u64 = 8;
/// How often clients must have been told something. With less, the test has shown nothing.
const LEAST_ANSWERS: usize = 100;
/// How long a client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// A process as its clients know it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Process {
    At(&'static str),
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Question {
    Locate,
    Move(&'static str),
    Kill,
    /// Nobody asks this: a node dies, and the process may end with it.
    Lose,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Answer {
    At(&'static str),
    MovedFrom(&'static str),
    /// Nothing was changed.
    Refused,
    Ended,
}

impl SequentialSpec for Process {
    type Op = Question;
    type Ret = Answer;

    fn invoke(&mut self, question: &Question) -> Answer {
        match (*question, *self) {
            (_, Process::Ended) => Answer::Ended,
            (Question::Locate, Process::At(node)) => Answer::At(node),
            (Question::Move(to), Process::At(from)) => {
                *self = Process::At(to);
                Answer::MovedFrom(from)
            }
            (Question::Kill | Question::Lose, Process::At(_)) => {
                *self = Process::Ended;
                Answer::Ended
            }
        }
    }

    fn is_valid_step(&mut self, question: &Question, answer: &Answer) -> bool {
        *answer == Answer::Refused || self.invoke(question) == *answer
    }
}

/// What a client did about a process: it asked, or was told.
#[derive(Debug, Clone, Copy)]
enum Event {
    Asked(Question),
    Told(Answer),
}

/// All events in their order, each with its time, the process and the client.
struct History {
    began: Instant,
    events: Mutex<Vec<(Duration, Pid, u64, Event)>>,
}

impl History {
    fn add(&self, pid: Pid, client: u64, event: Event) {
        // The time is read under the lock, so the order is that of the times.
        let mut events = self.events.lock().unwrap();
        events.push((self.began.elapsed(), pid, client, event));
    }

    fn answers(&self) -> usize {
        let events = self.events.lock().unwrap();
        events
            .iter()
            .filter(|(.., event)| matches!(event, Event::Told(_)))
            .count()
    }
}

/// Whether there is an order of a process's events that explains all answers. `events` are in the order of their times.
fn is_linearizable(first: Process, events: &[(u64, Event)]) -> bool {
    let mut tester = LinearizabilityTester::new(first);
    // Who was not answered goes on under another name, because the question stays open.
    let mut names: Vec<u64> = Vec::new();
    for (at, (client, event)) in events.iter().enumerate() {
        let client = *client as usize;
        names.resize(names.len().max(client + 1), 0);
        let name = |names: &[u64]| (names[client], client);
        let next = events[at + 1..].iter().find(|(of, _)| *of as usize == client);
        match event {
            Event::Asked(question) => {
                let is_open = !matches!(next, Some((_, Event::Told(_))));
                if is_open && *question == Question::Locate {
                    continue;
                }
                tester.on_invoke(name(&names), *question).unwrap();
                names[client] += u64::from(is_open);
            }
            Event::Told(answer) => drop(tester.on_return(name(&names), *answer).unwrap()),
        }
    }
    tester.is_consistent()
}

/// A client that works on all processes until it is told to end.
struct Client<'a> {
    lab: &'a Lab,
    history: &'a History,
    number: u64,
    rng: Rng,
}

impl Client<'_> {
    fn work(&mut self, processes: &[Pid], is_over: &AtomicBool) {
        while !is_over.load(Ordering::Relaxed) {
            let pid = self.rng.pick(processes).unwrap();
            let node = self.rng.pick(&NODES).unwrap();
            let question = match self.rng.below(100) {
                0..2 => Question::Kill,
                2..35 => Question::Move(self.rng.pick(&NODES).unwrap()),
                _ => Question::Locate,
            };
            self.ask(node, pid, question);
            std::thread::sleep(Duration::from_millis(self.rng.below(200)));
        }
    }

    fn ask(&self, node: &str, pid: Pid, question: Question) {
        // Without a daemon there is no question.
        let Ok(connection) = Connection::open(&self.lab.layout().control_socket(node)) else {
            return;
        };
        self.history.add(pid, self.number, Event::Asked(question));
        let answer = match question {
            Question::Locate => self.locate(connection, node, pid),
            Question::Move(to) => moved(connection, pid, to),
            Question::Kill | Question::Lose => self.kill(connection, node, pid),
        };
        if let Some(answer) = answer {
            self.history.add(pid, self.number, Event::Told(answer));
        }
    }

    fn locate(&self, connection: Connection, node: &str, pid: Pid) -> Option<Answer> {
        let ps = Request::Ps {
            local: false,
            load: false,
        };
        let Reply::Processes { rows, silent } = last_reply(connection, &ps)? else {
            return None;
        };
        let row = rows.iter().find(|row| row.pid == pid && row.state != 'Z');
        // It moves, or its node has lost its lease and may have been called dead.
        if row.is_some_and(|row| row.state == 'F') {
            return None;
        }
        if let Some(row) = row {
            // A node that hears from no other one may have been called dead, and says so.
            return (silent.len() < 2).then(|| Answer::At(known(&row.node)));
        }
        // It has ended, or is between two nodes.
        let exists = Request::Kill { pid, signal: 0 };
        let connection = Connection::open(&self.lab.layout().control_socket(node)).ok()?;
        match last_reply(connection, &exists)? {
            Reply::Error(failure) if failure.kind == FailureKind::NoProcess => Some(Answer::Ended),
            _ => None,
        }
    }

    fn kill(&self, connection: Connection, node: &str, pid: Pid) -> Option<Answer> {
        match last_reply(connection, &Request::Kill { pid, signal: 9 })? {
            Reply::Error(failure) if failure.kind == FailureKind::NoProcess => return Some(Answer::Ended),
            Reply::Done => {}
            _ => return None,
        }
        // The signal was sent. The process ends a moment later.
        let connection = Connection::open(&self.lab.layout().control_socket(node)).ok()?;
        match last_reply(connection, &Request::Wait { pid })? {
            Reply::Exited(_) => Some(Answer::Ended),
            Reply::Error(failure) if failure.kind == FailureKind::NoProcess => Some(Answer::Ended),
            _ => None,
        }
    }
}

fn moved(connection: Connection, pid: Pid, to: &str) -> Option<Answer> {
    let request = Request::Move(MoveRequest {
        wait: WaitFor::Resumed,
        ..request(pid, to)
    });
    match last_reply(connection, &request)? {
        Reply::Moved(reports) => Some(Answer::MovedFrom(known(&reports[0].from))),
        Reply::Refused(_) => Some(Answer::Refused),
        Reply::Error(failure) => match failure.kind {
            FailureKind::NoProcess => Some(Answer::Ended),
            FailureKind::Invalid => Some(Answer::Refused),
            // It may have moved all the same.
            _ => None,
        },
        _ => None,
    }
}

fn last_reply(mut connection: Connection, request: &Request) -> Option<Reply> {
    connection.set_timeout(PATIENCE).ok()?;
    connection.send(request).ok()?;
    loop {
        let reply = connection.receive().ok()?;
        if reply.is_last() {
            return Some(reply);
        }
    }
}

fn known(node: &str) -> &'static str {
    NODES
        .into_iter()
        .find(|known| *known == node)
        .expect("a node of the lab")
}

/// Breaks something, and mends it. `lose` is called before anything that may end processes.
fn disturb(lab: &Lab, fault: u64, rng: &mut Rng, lose: impl Fn()) {
    let node = rng.pick(&NODES).unwrap();
    let run = |arguments: &[&str]| {
        let output = lab.dunlin(arguments);
        let complaint = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {complaint}");
    };
    println!("fault {fault} on {node}");
    match fault % 4 {
        0 => {
            lab.signal_daemon(node, 9);
            std::thread::sleep(Duration::from_millis(rng.below(1000)));
            lab.start_daemon(node);
        }
        1 => {
            run(&["lab", "cut", node]);
            // Too short for a vote.
            std::thread::sleep(Duration::from_millis(rng.below(2000)));
            run(&["lab", "join", node]);
        }
        2 => {
            lose();
            run(&["lab", "cut", node]);
            std::thread::sleep(Duration::from_secs(8));
            run(&["lab", "join", node]);
        }
        _ => {
            lose();
            run(&["lab", "off", node]);
            std::thread::sleep(Duration::from_millis(rng.below(8000)));
            run(&["lab", "on", node]);
        }
    }
    let began = Instant::now();
    while !NODES.iter().all(|node| is_well(lab, node)) {
        assert!(began.elapsed() < 2 * PATIENCE, "the nodes do not find each other again");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Whether a node answers, and hears from all others.
fn is_well(lab: &Lab, node: &str) -> bool {
    let connection = Connection::open(&lab.layout().control_socket(node));
    let reply = connection
        .ok()
        .and_then(|connection| last_reply(connection, &Request::Nodes));
    matches!(reply, Some(Reply::Nodes { rows, silent, .. }) if rows.len() == NODES.len() && silent.is_empty())
}

#[test]
fn what_clients_are_told_fits_one_order_of_events() {
    let seed = crate::support::chance::seed();
    let mut rng = Rng::new(seed);
    let lab = Lab::up("linear", &Options::default());
    // A program that has never moved outlives a vote that calls its node dead, because no other node knows of it.
    let first = |at: usize| NODES[(at + 1) % NODES.len()];
    let processes: Vec<Pid> = (0..PROCESSES)
        .map(|at| {
            let pid = lab.node(NODES[at % NODES.len()]).run_detached(&["sleep", "1000"]);
            lab.move_process(pid, first(at));
            pid
        })
        .collect();
    let history = History {
        began: Instant::now(),
        events: Mutex::default(),
    };
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let mut client = Client {
                lab: &lab,
                history: &history,
                number,
                rng: Rng::new(rng.next()),
            };
            let (processes, is_over) = (&processes, &is_over);
            scope.spawn(move || client.work(processes, is_over));
        }
        for fault in 0..FAULTS {
            let lose = || {
                let lost = |pid| history.add(pid, CLIENTS + fault, Event::Asked(Question::Lose));
                processes.iter().copied().for_each(lost);
            };
            disturb(&lab, fault, &mut rng, lose);
        }
        while history.answers() < LEAST_ANSWERS {
            assert!(
                history.began.elapsed() < 10 * PATIENCE,
                "the clients are told too little"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        is_over.store(true, Ordering::Relaxed);
    });
    let answers = history.answers();
    let events = history.events.into_inner().unwrap();
    for (at, pid) in processes.into_iter().enumerate() {
        let of_it = || events.iter().filter(|(_, of, ..)| *of == pid);
        let plain: Vec<(u64, Event)> = of_it().map(|(_, _, client, event)| (*client, *event)).collect();
        if !is_linearizable(Process::At(first(at)), &plain) {
            let mut text = String::new();
            for (at, _, client, event) in of_it() {
                writeln!(text, "{:9.4} s  client {client}  {event:?}", at.as_secs_f64()).unwrap();
            }
            panic!("no order of events explains what clients were told of {pid}, DUNLIN_SEED={seed}:\n{text}");
        }
    }
    println!("{} events, {answers} answers", events.len());
}

#[test]
fn answers_that_fit_no_order_are_caught() {
    use Answer::{At, Ended, MovedFrom};
    use Event::{Asked, Told};
    use Question::{Kill, Locate, Lose, Move};
    let fits = |events: &[(u64, Event)]| is_linearizable(Process::At("n1"), events);
    let moved = [(0, Asked(Move("n2"))), (0, Told(MovedFrom("n1")))];
    let found = |at| [(1, Asked(Locate)), (1, Told(At(at)))];
    assert!(fits(&[moved, found("n2")].concat()));
    assert!(!fits(&[moved, found("n1")].concat()), "the old place, after the move");
    // While it moves, both answers are right, but not the old place after the new one.
    assert!(fits(&[&moved[..1], &found("n1"), &found("n2"), &moved[1..]].concat()));
    assert!(!fits(&[&moved[..1], &found("n2"), &found("n1"), &moved[1..]].concat()));
    // A move without an answer may have taken place, at any time.
    assert!(fits(&[&moved[..1], &found("n1"), &found("n2")].concat()));
    let killed = [(0, Asked(Kill)), (0, Told(Ended))];
    assert!(!fits(&[killed, found("n1")].concat()), "it lives after its end");
    let lost = [(1, Asked(Locate)), (1, Told(Ended))];
    assert!(!fits(&lost), "nothing has ended it");
    assert!(fits(&[&[(2, Asked(Lose))][..], &found("n1"), &lost].concat()));
}
