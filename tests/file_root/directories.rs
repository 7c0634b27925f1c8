//! After a drain, a run finds each directory in which it has changed something as it was, or the drain names the difference.

use super::written::{lab, refusal, sh};
use crate::services::next;
use crate::support::commands::{must, shut_down, start};
use crate::support::outside::PYTHON;
use crate::support::{until, until_it_says};
use dunlin_lab::Lab;
use dunlin_proto::ids::Pid;

/// Starts a run on n1 that carries out a script, and then `later` at each SIGUSR1.
#[track_caller]
fn job_with(lab: &Lab, flags: &[&str], script: &str, later: &str) -> Pid {
    let script = format!("{script}; trap '{later}; echo done' USR1; echo ready; while :; do sleep 1000 & wait; done");
    let pid = start(lab, "n1", &[&["--cwd", "/"], flags].concat(), &script);
    until_it_says(lab, pid, "ready");
    pid
}

#[track_caller]
fn job(lab: &Lab, script: &str) -> Pid {
    job_with(lab, &[], script, ":")
}

#[track_caller]
fn go_on(lab: &Lab, pid: Pid) {
    lab.kill(pid, 10);
    until_it_says(lab, pid, "done");
}

fn listing(lab: &Lab, node: &str, directories: &str) -> String {
    let format = "-printf '%p %y %m %U:%G %l\\n' -type f -printf '%p %n ' -exec cksum {} \\;";
    sh(lab, node, &format!("find {directories} {format} | sort"))
}

/// Drains n1, whose refusal must have a line with each path and reason.
#[track_caller]
fn is_refused(lab: &Lab, lines: &[(Pid, &str, &str)]) {
    let said = refusal(lab, "n1");
    for (pid, path, why) in lines {
        let start = format!("process {pid}: file {path}: ");
        let is_named = said.lines().any(|line| line.contains(&start) && line.contains(why));
        assert!(is_named, "{start}…{why}: {said}");
        assert_eq!(lab.process(*pid).unwrap().node, "n1");
    }
}

#[test]
fn older_files_follow_and_a_return_brings_all_changes_back() {
    const ALL: &str = "/var/lib/store /tmp/work /run/new /var/log/app /home/ann";
    let it = lab("own-older");
    let lab = &it.lab;
    let common = "mkdir -p /var/lib/store/2026; echo same >/var/lib/store/same";
    sh(lab, "n2", &format!("{common}; touch -d @0 /var/lib/store/same"));
    sh(
        lab,
        "n1",
        &format!(
            "{common}; cd /var/lib/store; mkdir 2027 empty; echo 1 >2026/first; ln 2026/first hard; ln -s hard soft; \
             mkdir /tmp/work /run/old; echo input >/tmp/work/input; echo old >/run/old/content; \
             mkdir /var/log/app /home/ann; echo old | tee /var/log/app/log.1 >/home/ann/input"
        ),
    );
    let pid = job_with(
        lab,
        &["-e", "HOME=/home/ann"],
        "echo 2 >/var/lib/store/2027/second; echo output | tee /var/log/app/log ~/output >/tmp/work/output; mv /run/old /run/new",
        "cd /var/lib/store; rm -r 2026 soft; echo other >same; mv empty renamed; chmod 700 . 2027; chmod 600 hard; cd /",
    );
    let before = listing(lab, "n1", ALL);
    must(lab, &["drain", "n1"]);
    assert_eq!(listing(lab, "n2", ALL), before);

    go_on(lab, pid);
    let before = listing(lab, "n2", ALL);
    must(lab, &["drain", "n1", "--undo"]);
    must(lab, &["drain", "n2"]);
    assert_eq!(listing(lab, "n1", ALL), before);
}

#[test]
fn a_difference_is_named_and_the_files_of_the_destination_are_not_touched() {
    let it = lab("own-differences");
    let lab = &it.lab;
    let both = "cd /var/spool; mkdir jobs modes extra version stranger /srv/app; \
                echo 1 | tee jobs/first modes/key version/old /var/log/old /srv/app/Cargo.lock";
    sh(
        lab,
        "n1",
        &format!(
            "{both}; echo x >stranger/file; chown 2000 stranger/file; mkdir many; cd many; seq 20001 | xargs touch"
        ),
    );
    sh(lab, "n2", &format!("{both}; touch extra/theirs; echo 2 >version/old"));
    let before = listing(lab, "n2", "/var/spool /srv/app /var/log/old");
    let lines = [
        ("rm /var/spool/jobs/first", "/var/spool/jobs/first", "has removed it"),
        ("rm /var/log/old", "/var/log/old", "has removed it"),
        (
            "chmod 600 /var/spool/modes/key",
            "/var/spool/modes/key",
            "another owner, mode",
        ),
        (
            "rm $(mktemp -p /var/spool/extra)",
            "/var/spool/extra/theirs",
            "only the destination",
        ),
        (
            "date >/var/spool/version/new",
            "/var/spool/version/old",
            "another version",
        ),
        (
            "date >/var/spool/stranger/new",
            "/var/spool/stranger/file",
            "another user",
        ),
        ("date >/var/spool/many/new", "/var/spool/many", "at most 20000 names"),
        (
            "seq 100 >/srv/app/Cargo.lock",
            "/srv/app/Cargo.lock",
            "only the files in /tmp",
        ),
        ("touch /opt/done", "/opt/done", "only the files in /tmp"),
    ];
    is_refused(lab, &lines.map(|(script, path, why)| (job(lab, script), path, why)));
    assert_eq!(listing(lab, "n2", "/var/spool /srv/app /var/log/old"), before);
}

#[test]
fn only_its_own_names_count_in_a_common_directory() {
    let it = lab("own-common");
    let lab = &it.lab;
    let directories = "/tmp /run /var/log /var/tmp /root/.ssh";
    for node in ["n1", "n2"] {
        let script =
            format!("mkdir -p {directories}; for it in {directories}; do echo {node} | tee $it/both >$it/{node}; done");
        sh(lab, node, &script);
    }
    job(lab, &format!("for it in {directories}; do echo own >$it/mine; done"));
    // As each JVM has a file in /tmp/hsperfdata_root.
    for name in ["one", "two"] {
        job(
            lab,
            &format!("mkdir -p /tmp/data; exec 3>/tmp/data/{name}; echo {name} >&3"),
        );
    }
    must(lab, &["drain", "n1"]);
    let look = format!("for it in {directories}; do cat $it/both $it/mine $it/n[12]; done; cat /tmp/data/*");
    assert_eq!(sh(lab, "n2", &look), "n2\nown\nn2\n".repeat(5) + "one\ntwo\n");
}

#[test]
fn a_file_follows_with_the_lock_that_its_mapping_keeps() {
    const HOLDS: &str = "import ctypes, fcntl, time; file = open(\"/tmp/own/data\", \"w+b\"); file.truncate(9); \
        fcntl.flock(file, fcntl.LOCK_EX); ctypes.CDLL(None).mmap(None, 9, 3, 1, file.fileno(), None); file.close(); \
        print(\"ready\", flush=True); time.sleep(999)";
    let it = lab("own-mapped-lock");
    let lab = &it.lab;
    // A mapping on overlayfs keeps no lock.
    for node in ["n1", "n2"] {
        sh(lab, node, "mkdir /tmp/own; mount -t tmpfs tmpfs /tmp/own");
    }
    let script = format!("exec {PYTHON} -c '{HOLDS}'");
    let pid = start(lab, "n1", &["--cwd", "/"], &script);
    until_it_says(lab, pid, "ready");
    let state = |node| sh(lab, node, "flock -n -s /tmp/own/data echo free || echo locked");
    assert_eq!(state("n1"), "locked\n");
    must(lab, &["drain", "n1"]);
    assert_eq!(state("n2"), "locked\n");
    must(lab, &["stop", &pid.to_string()]);
    assert_eq!(state("n2"), "free\n");
}

#[test]
fn runs_with_one_directory_leave_together() {
    let it = lab("own-shared");
    let lab = &it.lab;
    job(
        lab,
        "mkdir -p /var/lib/queue/in /var/lib/queue/out; echo 1 >/var/lib/queue/in/job",
    );
    job(lab, "echo 2 >/var/lib/queue/out/result");
    let said = must(lab, &["drain", "n1"]);
    assert_eq!(said.matches("runs on n2 now").count(), 1, "{said}");
    assert_eq!(sh(lab, "n2", "cat /var/lib/queue/*/*"), "1\n2\n");
}

/// The freeze has only the record to go by, because it does not walk the directories again.
#[test]
fn a_directory_that_keeps_changing_arrives_as_it_was_in_the_freeze() {
    let it = lab("own-busy");
    let lab = &it.lab;
    sh(
        lab,
        "n1",
        "mkdir -p /var/lib/busy/0; cd /var/lib/busy; echo old >0/old; seq -f job%g 1000 | xargs touch",
    );
    let mut agent = it.agent("agent");
    let step = "global n\\n while goes:\\n  os.rename(str(n), str(n + 1)); n += 1\\n  \
                n % 10 or n > 10000 or os.unlink(f\"job{n // 10}\"); time.sleep(.005)";
    super::does(
        &mut agent,
        &[
            "os.chdir('/var/lib/busy'); goes = True; n = 0",
            &format!("exec('def work():\\n {step}')"),
            "worker = threading.Thread(target=work); worker.start()",
        ],
    );
    must(lab, &["drain", "n1"]);
    super::does(&mut agent, &["goes = False; worker.join()"]);
    let wanted = "{str(n)} | {f'job{it}' for it in range(n // 10 + 1, 1001)}";
    assert_eq!(agent.ask(&format!("set(os.listdir()) ^ ({wanted})")), "set()");
    assert_eq!(agent.ask("open(f'{n}/old').read() == 'old\\n'"), "True");
}

#[test]
fn what_a_run_writes_from_another_node_or_in_a_sandbox_follows() {
    let it = lab("own-afar");
    let lab = &it.lab;
    sh(
        lab,
        "n1",
        "mkdir /var/lib/afar /var/lib/boxed; echo old | tee /var/lib/afar/old /var/lib/boxed/old",
    );
    let traveller = job_with(lab, &[], ":", "echo new | tee /var/lib/afar/new >/var/log/afar");
    must(lab, &["move", "--tree", &traveller.to_string(), "n2"]);
    go_on(lab, traveller);
    must(lab, &["move", "--tree", &traveller.to_string(), "n1"]);
    job(lab, "unshare -m sh -c 'echo new >/var/lib/boxed/new'");
    must(lab, &["drain", "n1"]);
    let read = sh(lab, "n2", "cat /var/lib/afar/* /var/lib/boxed/* /var/log/afar");
    assert_eq!(read, "new\nold\nnew\nold\nnew\n");
}

#[test]
fn a_subvolume_is_recorded_and_a_writer_that_cannot_be_is_refused() {
    let it = lab("own-mounts");
    let lab = &it.lab;
    it.at_home(
        "PATH=$PATH:/usr/sbin; truncate -s 128M image; mkfs.btrfs -q image 2>&1; mkdir top; mount -o loop image top; \
         btrfs subvolume create top/one; btrfs subvolume create top/two; umount top; \
         mkdir /var/lib/one /var/lib/two /var/lib/ram; device=$(losetup -f --show image); \
         mount -o subvol=one $device /var/lib/one; mount -o subvol=two $device /var/lib/two; losetup -d $device; \
         btrfs subvolume create /var/lib/two/nested; echo old >/var/lib/two/old; mount -t ramfs none /var/lib/ram",
    );
    let unrecorded = job(lab, "echo new >/var/lib/ram/new");
    job(lab, "echo new >/var/lib/two/nested/new");
    is_refused(lab, &[(unrecorded, "/var/lib/ram", "does not report")]);
    assert_eq!(
        sh(lab, "n2", "cat /var/lib/two/old /var/lib/two/nested/new"),
        "old\nnew\n"
    );
}

#[test]
fn a_service_keeps_its_directories_over_a_power_cut_and_a_replacement() {
    const SERVICE: [&str; 4] = ["--name", "app", "--restart", "always"];
    let it = lab("own-reboot");
    let lab = &it.lab;
    let upload = "mkdir /var/lib/uploads; echo 1 | tee /var/lib/uploads/1 >/var/log/uploads; sync -f /var/lib";
    let first = job_with(lab, &SERVICE, ":", upload);
    go_on(lab, first);
    let journals = lab.layout().lasting_dir("n1").join("written-files");
    until("the journal has the upload", || {
        let files = std::fs::read_dir(&journals).unwrap().flatten();
        let mut contents = files.filter_map(|file| std::fs::read(file.path()).ok());
        contents.any(|content| String::from_utf8_lossy(&content).contains("/var/log/uploads"))
    });
    crate::support::commands::sync_and_switch_off(lab, "n1");
    must(lab, &["lab", "on", "n1"]);
    until("it runs again", || lab.dunlin(&["logs", "app"]).stdout == b"ready\n");
    next(lab, "app", Pid(0));
    job_with(lab, &[&SERVICE[..], &["--replace"]].concat(), ":", ":");
    must(lab, &["drain", "n1"]);
    assert_eq!(sh(lab, "n2", "cat /var/lib/uploads/1 /var/log/uploads"), "1\n1\n");
}

#[test]
fn a_shutdown_moves_no_run_without_its_files() {
    let it = lab("own-shutdown");
    let lab = &it.lab;
    sh(
        lab,
        "n1",
        "mkdir /var/lib/store /srv/app; echo old | tee /var/lib/store/old /srv/app/old",
    );
    let whole = job(lab, "echo new >/var/lib/store/new");
    let parted = job(lab, "rm $(mktemp -p /srv/app)");
    shut_down(lab, "n1");
    let rows = crate::support::commands::rows(lab, &["--node", "n2", "ps"]);
    let runs = |pid: Pid| rows.iter().any(|row| row["pid"] == pid.0 && row["node"] == "n2");
    assert_eq!([whole, parted].map(runs), [true, false]);
    assert_eq!(sh(lab, "n2", "cat /var/lib/store/*"), "new\nold\n");
}
