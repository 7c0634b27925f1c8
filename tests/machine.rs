//! How a nest and its own machine reach each other, and how names are resolved in the nest.

use crate::support::outside::{Outside, PYTHON};
use crate::support::program;
use dunlin_lab::up::Files;
use dunlin_lab::{Lab, Options};

fn talk<'a>(path: &'a str, rest: &[&'a str]) -> Vec<&'a str> {
    [&[PYTHON, path], rest].concat()
}

#[test]
fn a_nest_and_its_machine_talk_on_wherever_the_program_goes() {
    let lab = Lab::up("machine", &Options::default());
    let path = program("talk.py");
    let path = path.to_str().expect("UTF-8");
    // One service is on the machine's loopback address. The other has the same port as a program in the nest.
    let mut services = [["127.0.0.1", "5432"], ["::", "8002"]].map(|[address, port]| {
        let words = talk(path, &["listen", address, port, "machine"]);
        Outside::on(&lab, "n1", &words)
    });
    for service in &mut services {
        assert_eq!(service.line(), "ready");
    }
    let node = lab.node("n1");
    let servers = ["8001", "8002"].map(|port| {
        let server = node.run(&talk(path, &["listen", "0.0.0.0", port, "nest"]));
        server.until_says("ready");
        server
    });
    let dial = |port: &str| Outside::on(&lab, "n1", &talk(path, &["dial", "localhost", port]));
    assert_eq!(
        dial("8002").line(),
        "machine",
        "what the machine has itself comes first"
    );
    let mut from_machine = dial("8001");
    assert_eq!(from_machine.line(), "nest");
    let to_machine = node.run(&talk(path, &["dial", "n1.dunlin.internal", "5432"]));
    to_machine.until_says("machine\n10\n");
    for to in ["n2", "n3", "n1"] {
        lab.move_process(servers[0].pid, to);
        lab.move_process(to_machine.pid, to);
        let said = to_machine.stdout().len();
        to_machine.until_stdout("more", |stdout| stdout.len() > said + 8);
        from_machine.say("where");
        while !from_machine.line().starts_with("then") {}
        assert!(from_machine.line().parse::<u32>().is_ok());
    }
}

#[test]
fn a_nest_resolves_its_own_name_and_its_programs_can_move() {
    let options = Options {
        nodes: 2,
        files: Files::Own(Vec::new()),
        ..Options::default()
    };
    let lab = Lab::up("names", &options);
    let own = "import socket, time\nfile = open('/etc/hosts')\nfile.readline()\n\
               print(socket.getaddrinfo(socket.gethostname(), 1, socket.AF_INET)[0][4][0], flush=True)\n\
               while True: file.seek(0); print(file.readline(), end='', flush=True); time.sleep(0.02)";
    let pid = lab.node("n1").run_detached(&[PYTHON, "-c", own]);
    let says = |what: &str, text: &str| lab.until(what, |_| lab.node("n1").logs(pid).starts_with(text));
    let (inside, name) = (lab.layout().inside().0.to_string(), lab.name().to_owned());
    says("its own name has an address", &format!("{inside}\n{inside} {name}\n"));
    // The program has the file open. A new daemon must not replace it.
    lab.signal_daemon("n1", 9);
    lab.start_daemon("n1");
    lab.move_process(pid, "n2");
    let said = lab.node("n1").logs(pid).len();
    lab.until("it reads on", |_| lab.node("n1").logs(pid).len() > said);
}
