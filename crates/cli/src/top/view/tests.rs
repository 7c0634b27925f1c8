use super::super::app::News;
use super::super::task::Task;
use super::*;
use crate::cluster::Cluster;
use crate::listing::group;
use dunlin_proto::control::{HealthState, Lent, Obstacle, ProcessRow, ProgramRow};
use dunlin_proto::endpoint::Proto;
use dunlin_proto::ids::Pid;
use dunlin_proto::load::CpuLoad;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers, MouseButton, MouseEvent, MouseEventKind};

fn node(name: &str, used: u32) -> NodeRow {
    NodeRow {
        name: name.into(),
        cpus: 2000,
        cpu: CpuLoad {
            used,
            wanted: used,
            waiting: 0,
        },
        memory_bytes: 16 << 30,
        available_bytes: 4 << 30,
        processes: 1,
        is_drained: name == "n3",
        drain: (name == "n3").then_some(dunlin_proto::control::DrainState::Safe),
        counts: Default::default(),
    }
}

fn process(pid: i32, node: &str, wanted: u32) -> ProcessRow {
    ProcessRow {
        pid: Pid(pid),
        ppid: Pid(1),
        home: "n1".into(),
        node: node.into(),
        state: 'R',
        threads: 1,
        cpu: Some(CpuLoad {
            used: wanted / 2,
            wanted,
            waiting: 0,
        }),
        rss_bytes: 5 << 20,
        pages_elsewhere: Default::default(),
        depends_on: Default::default(),
        limits: Default::default(),
        saved_uid: None,
        lost_ports: Default::default(),
        segments: Default::default(),
        lent: None,
        has_replaced_code: false,
        moves: 0,
        user: "root".into(),
        uid: Some(0),
        name: None,
        command: format!("program{pid}"),
    }
}

fn news(runs: Vec<ProgramRow>, processes: Vec<ProcessRow>) -> News {
    News::Cluster(Cluster {
        volumes: Vec::new(),
        nodes: vec![node("n1", 1500), node("n2", 0), node("n3", 0)],
        programs: group(runs, &processes),
        processes,
        silent: vec![],
        absent: vec![],
        balancing: Balancing::On,
    })
}

fn app() -> App {
    let mut app = App::new(false);
    app.learn(news(vec![], vec![process(129, "n1", 100), process(193, "n1", 1000)]));
    app
}

fn screen(app: &mut App) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
    terminal.draw(|frame| draw(app, frame)).unwrap();
    let buffer = terminal.backend().buffer().clone();
    let row = |y: u16| (0..80).map(|x| buffer[(x, y)].symbol().to_owned()).collect::<String>();
    (0..24).map(|y| row(y).trim_end().to_owned()).collect()
}

#[test]
fn the_filter_finds_a_name() {
    let mut app = app();
    app.list.programs[1].about.name = Some("Queue".into());
    let press = |app: &mut App, code| app.key(KeyEvent::new(code, KeyModifiers::NONE));
    "/que"
        .chars()
        .for_each(|letter| drop(press(&mut app, KeyCode::Char(letter))));
    press(&mut app, KeyCode::Enter);
    let shown = screen(&mut app).concat();
    assert!(
        shown.contains("[Queue] program129") && !shown.contains("program193"),
        "{shown}"
    );
    assert_eq!(app.list.selected().unwrap().process.pid, Pid(129));
    press(&mut app, KeyCode::Esc);
    assert!(screen(&mut app).concat().contains("program193") && !app.is_over());
}

#[test]
fn a_message_cannot_command_the_terminal() {
    let mut app = app();
    app.learn(News::Said("file a\u{1b}[2J\u{9b}b\u{202e}c".into()));
    let shown = screen(&mut app).concat();
    assert!(shown.contains("file a") && !shown.contains(is_active), "{shown:?}");
}

#[test]
fn long_warnings_are_shown_to_their_ends_until_a_key_is_pressed() {
    let mut app = app();
    let warning = |end| format!("warning: {}\nhint: {} {end}", "so ".repeat(50), "do ".repeat(50));
    app.learn(News::Warnings(vec![warning("first"), warning("second")]));
    app.learn(News::Said("n1 is empty".into()));
    let shown = screen(&mut app).concat();
    assert!(
        ["first", "second", "n1 is empty"].iter().all(|it| shown.contains(it)),
        "{shown}"
    );
    assert_eq!(press(&mut app, KeyCode::Enter), []);
    assert!(!screen(&mut app).concat().contains("warning"));
}

fn press(app: &mut App, code: KeyCode) -> Vec<Task> {
    app.key(KeyEvent::new(code, KeyModifiers::NONE))
}

#[test]
fn a_screen_of_80_columns_has_everything() {
    let lines = screen(&mut app());
    assert_eq!(lines[0], "dunlin: 3 nodes, 2 programs, balances itself");
    assert!(
        lines[2].starts_with("n1      ████████░░    1.50/2 ████████░░     12G/16G  ▆"),
        "{}",
        lines[2]
    );
    assert!(lines[4].contains("drained"), "{}", lines[4]);
    assert_eq!(lines[6], "193 n1       1 0.50  1.00 5.0M     0 root   program193");
    assert_eq!(
        lines[23],
        "→ open  m move  k signal  l log  d drain  / filter  s by CPU  ? help  q quit"
    );
}

#[test]
fn a_process_is_moved_by_keys_after_each_node_has_said_whether_that_works() {
    let mut app = app();
    let asked = press(&mut app, KeyCode::Char('m'));
    let ask = |to: &str| Task::CanMove {
        pid: Pid(193),
        to: to.into(),
        tree: false,
    };
    assert_eq!(asked, [ask("n2"), ask("n3")]);
    let obstacle = Obstacle {
        pid: Pid(193),
        kind: "node".into(),
        object: "n3".into(),
        why: "it is drained".into(),
        hint: String::new(),
        tree_hint: None,
        is_passing: false,
    };
    for (to, obstacles) in [("n2", vec![]), ("n3", vec![obstacle])] {
        app.learn(News::Verdict {
            pid: Pid(193),
            to: to.into(),
            tree: false,
            obstacles: Ok(obstacles),
        });
    }
    let lines = screen(&mut app).join("\n");
    assert!(
        lines.contains("n2       yes") && lines.contains("n3       no: node n3: it is drained"),
        "{lines}"
    );
    let expected = Task::Move {
        pid: Pid(193),
        to: "n2".into(),
        tree: false,
    };
    assert_eq!(press(&mut app, KeyCode::Enter), [expected]);
    assert_eq!(app.dialog, None);
}

#[test]
fn a_process_is_moved_by_clicks() {
    let mut app = app();
    let find = |app: &mut App, text: &str| {
        let row = screen(app).iter().position(|line| line.contains(text));
        row.unwrap_or_else(|| panic!("no {text}")) as u16
    };
    let click = |app: &mut App, row: u16| {
        app.mouse(MouseEvent {
            kind: MouseEventKind::Down(MouseButton::Left),
            column: 10,
            row,
            modifiers: KeyModifiers::NONE,
        })
    };
    let row = find(&mut app, "program129");
    assert!(click(&mut app, row).is_empty());
    assert_eq!(click(&mut app, row).len(), 2, "each node is asked");
    let row = find(&mut app, "n3       …");
    assert!(click(&mut app, row).is_empty());
    let tasks = click(&mut app, row);
    assert!(
        matches!(&tasks[..], [Task::Move { pid: Pid(129), to, .. }] if to == "n3"),
        "{tasks:?}"
    );
}

#[test]
fn a_node_is_drained_only_after_a_question() {
    let mut app = app();
    press(&mut app, KeyCode::Tab);
    press(&mut app, KeyCode::Down);
    assert!(press(&mut app, KeyCode::Char('d')).is_empty());
    assert!(screen(&mut app).join("\n").contains("Send all programs of n2"));
    let expected = Task::Drain {
        node: "n2".into(),
        undo: false,
    };
    assert_eq!(press(&mut app, KeyCode::Char('y')), [expected]);
}

#[test]
fn memory_that_follows_a_process_is_shown() {
    let mut app = app();
    let with_pages = |left: u64| ProcessRow {
        pages_elsewhere: [("n1".to_owned(), left)].into(),
        ..process(129, "n2", 0)
    };
    for left in [1000, 250] {
        app.learn(news(vec![], vec![with_pages(left)]));
    }
    let lines = screen(&mut app).join("\n");
    assert!(
        lines.contains("129 runs on n2, its memory follows from n1: ████████░░"),
        "{lines}"
    );
}

#[test]
fn lent_memory_is_shown_with_its_lenders_and_does_not_follow() {
    let holders = std::collections::BTreeMap::from([("n1".to_owned(), 512), ("n3".to_owned(), 512)]);
    let row = ProcessRow {
        pages_elsewhere: holders.clone(),
        lent: Some(Lent {
            pages: 512,
            holders,
            faults: 7,
        }),
        ..process(129, "n2", 0)
    };
    let mut app = app();
    app.learn(news(vec![], vec![row]));
    let lines = screen(&mut app).join("\n");
    assert!(
        lines.contains("process 129 on n2 borrows 2.0M from n1, n3 (7 page faults)"),
        "{lines}"
    );
    assert!(!lines.contains("follows"), "{lines}");
}

#[test]
fn a_program_has_one_row_that_opens_to_its_processes() {
    let web = ProgramRow {
        name: Some("web".into()),
        user: "root".into(),
        command: "nginx".into(),
        processes: vec![Pid(193), Pid(129)],
        ports: [(80, Proto::Tcp)].into(),
        volumes: vec!["/srv/site".into()],
        image: Some("nginx:1".into()),
        health: Some(HealthState::Healthy),
        restarts: Some(2),
        first: None,
        waits: None,
        checkpoint_age_seconds: None,
    };
    let waiting = ProgramRow {
        name: Some("queue".into()),
        ..ProgramRow::default()
    };
    let just_forked = ProcessRow {
        ppid: Pid(129),
        ..process(65, "n2", 0)
    };
    let mut app = App::new(false);
    let processes = vec![just_forked, process(129, "n2", 100), process(193, "n1", 1000)];
    app.learn(news(vec![web, waiting], processes));
    let lines = screen(&mut app);
    assert!(lines[0].ends_with("queue waits"), "{lines:#?}");
    assert_eq!(
        lines[6],
        "193 n1,n2 0.55  15M root        2 healthy 80/tcp nginx:1 /srv/site + [web] nginx"
    );
    assert_eq!(lines[7], "");
    assert_eq!(
        lines[22],
        "healthy, restarts 2, ports 80/tcp, image nginx:1, volumes /srv/site"
    );
    let asked = |app: &mut App| {
        let first = press(app, KeyCode::Char('m')).remove(0);
        press(app, KeyCode::Esc);
        match first {
            Task::CanMove { pid, tree, .. } => (pid.0, tree),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(asked(&mut app), (193, true));
    for key in [KeyCode::Right, KeyCode::Down, KeyCode::Down] {
        press(&mut app, key);
    }
    let lines = screen(&mut app);
    let commands = Vec::from_iter(lines[7..10].iter().map(|it| it.rsplit(' ').next().unwrap()));
    assert_eq!(commands, ["program193", "program129", "program65"]);
    assert_eq!(asked(&mut app), (129, false));
    press(&mut app, KeyCode::Left);
    assert_eq!((screen(&mut app)[7].as_str(), asked(&mut app)), ("", (193, true)));
}
