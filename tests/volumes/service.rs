//! What the file service takes of its machine.

use super::{agent, shell};
use crate::file_root::{Apart, does};
use crate::support::agent::Agent;
use crate::support::until;
use dunlin_sys::procfs::ProcDir;
use rustix::thread::CapabilitySet;

/// The threads of a file service without volumes, sorted.
const OWN_THREADS: [&str; 6] = ["dunlin-files", "leases", "open blocker", "orders", "reactor", "watches"];

/// A file of each thread in /proc, sorted.
fn of_threads(process: i32, file: &str) -> Vec<String> {
    let threads = ProcDir::process(process).threads().unwrap().into_iter();
    let texts = threads.filter_map(|tid| ProcDir::thread(process, tid).text(file).ok());
    let mut all = Vec::from_iter(texts.map(|it| it.trim().to_owned()));
    all.sort();
    all
}

#[track_caller]
fn until_idle(service: i32) {
    let mut last = Vec::new();
    until("the volumes have no thread", || {
        let names = of_threads(service, "comm");
        if names != last {
            println!("{names:?}");
        }
        last = names;
        last == OWN_THREADS
    });
}

#[test]
fn an_idle_volume_has_no_thread_and_keeps_its_open_files_and_locks() {
    const VOLUMES: [&str; 4] = ["/var/tmp/own/a", "/var/tmp/own/b", "/var/tmp/own/c", "/var/tmp/own/d"];
    let it = Apart::new("volume-idle");
    let mut owner = agent(&it.lab, "n1", &it.workshop, &VOLUMES);
    let (mut other, _other) = Agent::start_on(&it.lab, "n2", &it.workshop, "other");
    let open = format!("import fcntl; files = [open(it + '/file', 'a+b', 0) for it in {VOLUMES:?}]");
    let write = "sum(it.write(b'x') and len(os.pread(it.fileno(), 9, 0)) for it in files)";
    does(&mut owner, &[&open, "fcntl.flock(files[0], fcntl.LOCK_EX)"]);
    does(&mut other, &[&open]);
    assert_eq!([other.ask(write), owner.ask(write)], ["4", "8"]);
    assert_eq!(shell(&it.lab, "n3", "cat /var/tmp/own/?/file"), "x".repeat(8));
    for node in ["n1", "n2", "n3"] {
        until_idle(it.service(node));
    }

    // A wait for a lock outlasts the threads of the other node, and a signal still ends it.
    let waiter = super::run_on(
        &it.lab,
        "n3",
        &["flock", &format!("{}/file", VOLUMES[0]), "echo", "locked"],
    );
    until("it waits", || {
        of_threads(it.service("n3"), "comm").contains(&"lock".into())
    });
    assert_eq!([other.ask(write), owner.ask(write)], ["12", "16"]);
    until_idle(it.service("n2"));
    it.lab.kill(waiter.pid, 15);
    assert_eq!(waiter.wait().stdout, "");
    assert_eq!(shell(&it.lab, "n3", "cat /var/tmp/own/?/file"), "x".repeat(16));
}

#[test]
fn each_thread_of_both_services_is_confined() {
    let it = Apart::new("confined");
    let _owner = agent(&it.lab, "n1", &it.workshop, &["/var/tmp/own/data"]);
    let has_shm_service = shell(&it.lab, "n1", "ls /var/tmp/own/data; stat -fc %T /dev/shm").contains("fuse");
    let shm_service = has_shm_service.then(|| it.named("dunlin-shm\n", "n1"));
    let dropped = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_MODULE | CapabilitySet::SYS_RAWIO | CapabilitySet::KILL;
    for service in shm_service.into_iter().chain([it.service("n1")]) {
        // A thread that ends has lost its filter.
        until("each thread has a filter", || {
            let all = of_threads(service, "status");
            all.len() > 1
                && all
                    .iter()
                    .all(|it| it.contains("Seccomp:\t2") && it.contains("NoNewPrivs:\t1"))
        });
        let permitted = ProcDir::process(service).status().unwrap().capabilities[1];
        assert_eq!(permitted & dropped.bits(), 0);
    }
}
