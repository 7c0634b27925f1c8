//! Nodes of one machine, each with a nest and a mover, and nothing of a daemon but the connections between them.

use dunlin_ipc::IpcSubsystem;
use dunlin_ipc::queues::Queues;
use dunlin_moves::MovesSubsystem;
use dunlin_moves::ends::ExitForwarder;
use dunlin_moves::{Destination, Mover, Router, machine};
use dunlin_nest::{Nest, NestEvent, Response, SpawnSpec};
use dunlin_network::NetworkSubsystem;
use dunlin_network::datapath::Datapath;
use dunlin_pager::server::ImageStore;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::Events;
use dunlin_peers::members::Membership;
use dunlin_peers::{Peers, RequestHandlers, Visitor};
use dunlin_proto::control::{MoveMode, MoveReport, MoveRequest, WaitFor};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Purpose;
use dunlin_relays::RelaysSubsystem;
use dunlin_runs::RunsSubsystem;
use dunlin_shm::ShmSubsystem;
use dunlin_storage::StorageSubsystem;
use dunlin_tasks::Tasks;
use dunlin_tasks::lifecycle::Subsystem;
use dunlin_tasks::processes::NestProc;
use dunlin_tasks::processes::exits::Exits;
use dunlin_transport::Channel;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

pub struct Node {
    pub name: String,
    pub nest: Nest,
    pub mover: Arc<Mover>,
    state: PathBuf,
}

pub struct Rig {
    pub nodes: Vec<Node>,
    pub work: PathBuf,
}

impl Rig {
    pub fn up(count: u16) -> Rig {
        let tag = format!("engine-{}", std::process::id());
        let work = std::env::temp_dir().join(&tag);
        std::fs::create_dir_all(&work).unwrap();
        let listeners: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let addresses: Vec<_> = listeners.iter().map(|l| l.local_addr().unwrap()).collect();
        let configs = (0..usize::from(count)).map(|i| NodeConfig {
            cluster: tag.clone(),
            name: format!("n{}", i + 1),
            slot: i as u16 + 1,
            modulus: 64,
            listen: addresses[i],
            state_dir: work.join(format!("n{}", i + 1)),
            log_dir: work.join(format!("n{}/logs", i + 1)),
            disk_dir: work.join(format!("n{}/disk", i + 1)),
            shared: vec!["/".into()],
            own_files: false,
            pid_limit: None,
            clock_offset_seconds: 1000 * i as i64,
            cpu: Default::default(),
            limits: Default::default(),
            network: None,
            drain_seconds: None,
            manual_reboot: true,
            lend_bytes: None,
            native_shm: true,
        });
        let configs: Vec<NodeConfig> = configs.collect();
        dunlin_peers::members::introduce(&configs).unwrap();
        let nodes = configs.into_iter().zip(listeners);
        let nodes = nodes.map(|(config, listener)| Node::start(config, listener));
        Rig {
            nodes: nodes.collect(),
            work,
        }
    }

    pub fn node(&self, name: &str) -> &Node {
        self.nodes.iter().find(|n| n.name == name).unwrap()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for node in &self.nodes {
            let _ = node.nest.destroy();
            let _ = std::fs::remove_dir_all(&node.state);
        }
        let _ = std::fs::remove_dir_all(&self.work);
    }
}

impl Node {
    fn start(config: NodeConfig, listener: TcpListener) -> Node {
        std::fs::create_dir_all(&config.state_dir).unwrap();
        std::fs::create_dir_all(&config.disk_dir).unwrap();
        let state = config.state_dir.clone();
        let name = config.name.clone();
        let (nest, events) = Nest::open(&config.blueprint(), &std::env::current_exe().unwrap()).unwrap();
        let (members, identity) = Membership::load(&config).unwrap();
        let members = Arc::new(members);
        let story = Events::open(&config, &members);
        let peers = Arc::new(Peers::new(&config, members, &identity, 7));
        let late: Arc<OnceLock<(Arc<ExitForwarder>, Arc<Router>)>> = Arc::default();
        let ended = late.clone();
        let proc = NestProc::open(nest.root()).unwrap();
        let exits = Exits::start(proc, move |pid, status| {
            if let Some((ends, router)) = ended.get() {
                ends.ended(pid, status, &**router);
            }
        });
        machine::furnish(&config, &nest).ok();
        let tasks = Tasks::new(Arc::new(config), nest.clone(), peers.clone(), story, exits.unwrap()).unwrap();
        let exe = std::env::current_exe().unwrap();
        let queues = Queues::start(&tasks, tasks.exports.clone()).unwrap();
        let runs = RunsSubsystem::new(&tasks).unwrap();
        let storage = StorageSubsystem::new(&tasks, &runs, &exe).unwrap();
        let relays = RelaysSubsystem::new(&tasks, &runs, &storage, queues.clone()).unwrap();
        let shm = ShmSubsystem::new(&tasks, &exe, relays.relays.barriers()).unwrap();
        let ipc = IpcSubsystem::new(&tasks, &runs, queues, Box::new(|_| Default::default()));
        let network = NetworkSubsystem::new(&tasks, Datapath::none(), Arc::new(|_| ())).unwrap();
        let moves = MovesSubsystem::new(&tasks, &runs, &storage, &relays, &shm, &ipc, &network);
        let (mover, destination, router) = (moves.mover.clone(), moves.destination.clone(), moves.router.clone());
        let _ = late.set((moves.ends.clone(), router.clone()));
        let mut handlers = RequestHandlers::default();
        runs.catalog.serve_peers(&mut handlers);
        moves.serve(&mut handlers);
        peers.serve(handlers);
        let (watcher, watched, node) = (destination.clone(), nest.clone(), name.clone());
        let (event_queues, images) = (tasks.event_queues.clone(), tasks.images.clone());
        std::thread::spawn(move || {
            for event in events {
                tracing::debug!(?event, node, "nest");
                match event {
                    NestEvent::Notification { id, pid, nr, args } if !watcher.notified(id, pid, nr, &args) => {
                        let _ = watched.respond(id, Response::Continue);
                    }
                    // Nobody signals a surrogate here: there is nothing to pass on.
                    NestEvent::Told(mark) => event_queues.reached(mark),
                    _ => {}
                }
            }
        });
        let server = (router, destination);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (server, peers, images) = (server.clone(), peers.clone(), images.clone());
                std::thread::spawn(move || {
                    if let Ok(stream) = stream
                        && let Ok(place) = peers.expect(&stream)
                        && let Ok(Visitor::Member(hello, stream)) = peers.greet(stream, &place)
                    {
                        serve(&server, &peers, &images, hello.from, hello.purpose, stream);
                    }
                });
            }
        });
        Node {
            name,
            nest,
            mover,
            state,
        }
    }

    pub fn spawn(&self, argv: &[&str], output: &Path) -> Pid {
        // On the nest's own mounts, as a file that the program has opened.
        let output = format!("/proc/{}/root{}", self.nest.init_pid(), output.display());
        let null = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        let file = || {
            OwnedFd::from(
                std::fs::OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(&output)
                    .unwrap(),
            )
        };
        self.nest
            .spawn(SpawnSpec {
                argv: argv.iter().map(|a| a.as_bytes().to_vec()).collect(),
                env: vec![b"PATH=/usr/bin:/bin".to_vec()],
                mounts: None,
                control_groups: Vec::new(),
                cwd: b"/".to_vec(),
                umask: 0o22,
                uid: 0,
                gid: 0,
                groups: Vec::new(),
                stdio: [null(), file(), file()],
                controlling_tty: false,
                bounds: None,
            })
            .unwrap()
    }

    pub fn move_out(&self, pid: Pid, to: &str, wait: WaitFor, verify: bool) -> Result<Vec<MoveReport>, String> {
        use dunlin_moves::{Asker, MoveOutcome, Report};
        let request = MoveRequest {
            pid,
            to: to.into(),
            tree: false,
            mode: MoveMode::Demand,
            is_auto: false,
            wait,
            verify,
            leaves_files: false,
            max_pause_ms: None,
        };
        let asker = Asker::User {
            caller: dunlin_proto::peer::Caller::SYSTEM,
            leaves_files: false,
        };
        for report in self.mover.move_out(request, asker).unwrap() {
            match report {
                Report::Progress(_) => {}
                Report::Outcome(MoveOutcome::Moved(reports)) => return Ok(reports),
                Report::Outcome(MoveOutcome::Refused(o)) => return Err(format!("refused: {o:?}")),
                Report::Outcome(MoveOutcome::Failed(f)) => return Err(f.message),
            }
        }
        Err("no outcome".into())
    }
}

fn serve(
    (router, destination): &(Arc<Router>, Arc<Destination>),
    peers: &Peers,
    images: &ImageStore,
    from: Slot,
    purpose: Purpose,
    mut stream: Channel,
) {
    match purpose {
        Purpose::Relocation => router.serve(from, stream),
        Purpose::State(id) => destination.take_state(from, id, stream),
        Purpose::Pages(_) => drop(images.serve(stream)),
        // It ends with an error when the other node is taken down.
        Purpose::Rpc => drop(peers.answer_all(from, &mut stream)),
        _ => {}
    }
}
