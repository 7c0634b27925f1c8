//! Names, open files and mappings are as at home, wherever their process runs.

use super::{Apart, OWN, does};
use crate::support::{JOURNEY, until, verified};
use dunlin_lab::harness::{NotMoved, request};
use std::os::unix::ffi::OsStrExt;

#[test]
fn open_files_and_names_are_those_of_the_first_node() {
    let it = Apart::new("root-open");
    it.at_home("mkdir work many; cd many; seq 1000 | xargs touch");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &[
            "log = os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)",
            "plain = os.open('plain', os.O_RDWR | os.O_CREAT); inode = os.fstat(plain).st_ino",
            "gone = os.open('gone', os.O_RDWR | os.O_CREAT); os.unlink('gone')",
            "unnamed = os.open('.', os.O_RDWR | os.O_TMPFILE)",
            "top, listing = os.open('.', os.O_PATH), os.scandir('many'); names = []",
            "os.chdir('work')",
        ],
    );
    let (mut work, mut expected) = ("work".to_owned(), String::new());
    for (step, node) in JOURNEY.into_iter().enumerate() {
        verified(&it.lab, agent.pid, node);
        does(
            &mut agent,
            &[
                &format!("for fd in log, plain, gone, unnamed: os.write(fd, b'{step}')"),
                &format!("with open('by-name', 'a') as file: file.write('{step}')"),
                "names += [next(listing).name for _ in range(100)]",
            ],
        );
        expected += &step.to_string();
        let read = it.at_home(&format!(
            "cat plain {work}/by-name; printf + >>log; mv {work} work{step}"
        ));
        assert_eq!(read, expected.repeat(2), "on {node}");
        work = format!("work{step}");
        assert_eq!(agent.ask("os.pread(gone, 99, 0)"), format!("b'{expected}'"));
        assert_eq!(
            agent.ask("os.stat('plain', dir_fd=top).st_ino == os.fstat(plain).st_ino == inode"),
            "True"
        );
        let link = |fd: &str| format!("os.readlink(f'/proc/self/fd/{{{fd}}}')");
        assert!(agent.ask(&link("plain")).contains(&format!("{OWN}/plain")));
        assert!(
            agent.ask(&link("gone")).contains(&format!("{OWN}/gone (deleted)")),
            "on {node}"
        );
    }
    assert_eq!(
        agent.ask("sorted(map(int, names + [it.name for it in listing])) == list(range(1, 1001))"),
        "True"
    );
    does(
        &mut agent,
        &["os.link(f'/proc/self/fd/{unnamed}', 'named', dst_dir_fd=top, follow_symlinks=True)"],
    );
    assert_eq!(it.at_home("cat log named"), format!("0+1+2+3+4+5+6+{expected}"));
    let elsewhere = it.lab.node("n2").run(&["ls", OWN]).wait();
    assert!(elsewhere.stderr.contains("No such file"), "{elsewhere:?}");
}

#[test]
fn written_pages_follow_and_a_mapping_leaves_no_user_behind() {
    let it = Apart::new("root-mapped");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &["fd = os.open('pages', os.O_RDWR | os.O_CREAT); os.ftruncate(fd, 1 << 20); pages = mmap.mmap(fd, 0)"],
    );
    for (step, node) in JOURNEY.into_iter().enumerate() {
        does(&mut agent, &[&format!("pages[::4096] = b'{step}' * 256")]);
        it.lab.move_process(agent.pid, node);
        assert_eq!(
            it.at_home("tr -d '\\0' <pages"),
            step.to_string().repeat(256),
            "to {node}"
        );
        assert_eq!(
            agent.ask(&format!("pages[::4096] == b'{step}' * 256")),
            "True",
            "on {node}"
        );
    }
    it.lab.move_process(agent.pid, "n1");
    let mut other = it.agent("other");
    does(&mut other, &["fd = os.open('pages', os.O_RDONLY)"]);
    let Err(NotMoved::Refused(obstacles)) = it.lab.move_as(request(agent.pid, "n2")) else {
        panic!("it has left a reader behind")
    };
    assert!(
        obstacles[0]
            .why
            .contains(&format!("process {}, which stays here", other.pid)),
        "{obstacles:?}"
    );
}

#[test]
fn a_program_that_only_its_node_has_moves_also_after_it_was_replaced() {
    let it = Apart::new("root-replaced");
    it.at_home("cp /bin/dash shell");
    let script = format!("cd {OWN}; while read line; do echo $line >>said; cat said; done");
    let mut shell = it.lab.node("n1").run(&[&format!("{OWN}/shell"), "-c", &script]);
    let mut said = String::new();
    for (step, node) in JOURNEY.into_iter().enumerate() {
        shell.type_in(&format!("line{step}\n"));
        said += &format!("line{step}\n");
        shell.until_stdout("all lines", |stdout| stdout.ends_with(&said));
        it.lab.until("cat has ended", |rows| rows.len() == 1);
        verified(&it.lab, shell.pid, node);
        it.at_home("cp /bin/true new; mv new shell");
    }
    assert_eq!(it.at_home("cat said"), said);
}

#[test]
fn run_on_gives_a_program_the_files_of_its_caller() {
    let it = Apart::new("root-run-on");
    let run = |flags: &str, script: &str| {
        let words = ["--node", "n1", "run", "--on", "n2"]
            .into_iter()
            .chain(flags.split(' '));
        let output = it.lab.dunlin(&Vec::from_iter(words.chain(["sh", "-c", script])));
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let shared = it.workshop.path("");
    let script = format!(
        "echo $(($$ % 64)) >there; stat -f -c %T . /proc; test . -ef {OWN} && stat -c %d {}",
        shared.display()
    );
    let device = std::os::unix::fs::MetadataExt::dev(&shared.metadata().unwrap());
    assert_eq!(
        run(&format!("--cwd {OWN}"), &script).replace("fuseblk", "fuse"),
        format!("fuse\nproc\n{device}\n")
    );
    assert_eq!(it.at_home("cat there"), "2\n");
    assert_eq!(
        run("--leave-files --cwd /", &format!("test -e {OWN} || echo none")),
        "none\n"
    );
}

#[test]
fn a_socket_keeps_its_name_in_the_file_root() {
    let it = Apart::new("root-socket");
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &["import socket; server = socket.socket(socket.AF_UNIX); server.bind('socket'); server.listen()"],
    );
    for node in ["n2", "n3", "n1"] {
        it.lab.move_process(agent.pid, node);
        does(
            &mut agent,
            &["with socket.socket(socket.AF_UNIX) as client: client.connect('socket'); server.accept()[0].close()"],
        );
        assert_eq!(it.at_home("ls -A"), "socket\n", "on {node}");
    }
}

/// Each name that a kernel remembers costs the files' node a descriptor, and keeps a deleted file's blocks.
#[test]
fn unused_names_are_closed_at_home() {
    let it = Apart::new("root-prune");
    it.at_home("seq 3000 | xargs touch");
    let mut agent = it.agent("agent");
    it.lab.move_process(agent.pid, "n2");
    assert_eq!(
        agent.ask("sum(os.stat(name).st_nlink for name in os.listdir())"),
        "3000"
    );
    let open = || {
        let service = it.service("n1");
        let links = std::fs::read_dir(format!("/proc/{service}/fd")).unwrap().flatten();
        let links = links.filter_map(|fd| std::fs::read_link(fd.path()).ok());
        links
            .filter(|link| link.as_os_str().as_bytes().starts_with(OWN.as_bytes()))
            .count()
    };
    until("only the working directory is open", || open() == 1);
}
