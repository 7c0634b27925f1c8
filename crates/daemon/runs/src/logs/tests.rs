//! Logs in directories that the tests make.

use crate::logs::*;

fn directory(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("dunlin-logs-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&path);
    path
}

pub(crate) fn only_piece(logs: &Logs, pid: Pid) -> Reader {
    let pieces = logs.pieces(Some(pid)).unwrap();
    assert_eq!(pieces.len(), 1, "{pieces:?}");
    logs.open_piece(pieces[0].piece).unwrap().unwrap()
}

fn read_all(logs: &Logs, pid: i32) -> Vec<u8> {
    let mut reader = only_piece(logs, Pid(pid));
    let mut all = Vec::new();
    loop {
        let bytes = reader.read().unwrap();
        if bytes.is_empty() {
            return all;
        }
        all.extend(bytes);
    }
}

#[test]
fn a_log_is_followed_to_its_end() {
    let path = directory("follow");
    let logs = Logs::open(&path).unwrap();
    let mut log = logs.create(1, 0, 0).unwrap();
    logs.name(1, Pid(129)).unwrap();
    log.append(b"one ");
    let mut reader = only_piece(&logs, Pid(129));
    let writer = std::thread::spawn(move || {
        for _ in 0..100 {
            log.append(b"more ");
        }
    });
    let mut seen = Vec::new();
    loop {
        let more = reader.wait(Duration::from_secs(10)).unwrap();
        let mut bytes = reader.read().unwrap();
        while !bytes.is_empty() {
            seen.extend(bytes);
            bytes = reader.read().unwrap();
        }
        if !more {
            break;
        }
    }
    writer.join().unwrap();
    assert_eq!(seen, [b"one ".to_vec(), b"more ".repeat(100)].concat());
    assert!(logs.pieces(Some(Pid(130))).unwrap().is_empty());
    fs::remove_dir_all(path).unwrap();
}

#[test]
fn the_oldest_output_goes_first_and_readers_are_told() {
    let path = directory("limit");
    let logs = Logs::open(&path).unwrap();
    let mut log = logs.create(1, 0, 0).unwrap();
    log.set_limit(2 << 20);
    logs.name(1, Pid(129)).unwrap();
    let line = |n: u32| format!("{n:0>1023}\n").into_bytes();
    let mut early = only_piece(&logs, Pid(129));
    for n in 0..8 << 10 {
        log.append(&line(n));
    }
    let seen = read_all(&logs, 129);
    let note = b"[dunlin: 6291456 bytes of older output are not kept]\n";
    assert!(seen.starts_with(note), "{}", String::from_utf8_lossy(&seen[..80]));
    assert!(seen.ends_with(&line((8 << 10) - 1)));
    assert_eq!(seen.len(), note.len() + (2 << 20));
    assert_eq!(
        early.read().unwrap(),
        note,
        "one that was opened before is told as well"
    );
    let blocks: u64 = logs.all().unwrap().iter().map(|kept| kept.bytes).sum();
    assert!(blocks < 4 << 20, "{blocks} bytes are on the disk");
    fs::remove_dir_all(path).unwrap();
}

#[test]
fn the_logs_of_a_user_fit_together() {
    let path = directory("user");
    let logs = Logs::open(&path).unwrap();
    let piece = vec![b'x'; 1 << 20];
    let fill = |nonce: u64, uid: u32| {
        let mut log = logs.create(nonce, uid, uid).unwrap();
        logs.name(nonce, Pid(nonce as i32)).unwrap();
        (0..40).for_each(|_| log.append(&piece));
        log
    };
    drop(fill(100, 7));
    let kept: Vec<_> = (101..110).map(|nonce| fill(nonce, 8)).collect();
    let of = |uid: u32| logs.all().unwrap().into_iter().filter(move |kept| kept.uid == uid);
    assert_eq!(of(7).count(), 1, "another user's logs are his own");
    assert_eq!(of(8).count(), 9, "those that are written stay");
    let bytes: u64 = of(8).map(|kept| kept.bytes).sum();
    assert!(bytes <= MAX_USER_BYTES + 9 * (2 << 20), "{bytes}");
    drop(kept);
    drop(fill(200, 8));
    assert!(
        of(8).all(|kept| kept.key.0 != 101),
        "the oldest that is over goes first"
    );
    fs::remove_dir_all(path).unwrap();
}

#[test]
fn what_is_old_goes_but_never_what_is_written() {
    let path = directory("old");
    let logs = Logs::open(&path).unwrap();
    let _written = logs.create(1, 0, 0).unwrap();
    drop(logs.create(2, 0, 0).unwrap());
    for kept in logs.all().unwrap() {
        let long_ago = SystemTime::now() - KEPT_FOR - Duration::from_secs(60);
        let file = OpenOptions::new().append(true).open(kept.path).unwrap();
        file.set_modified(long_ago).unwrap();
    }
    logs.sweep().unwrap();
    let left: Vec<u64> = logs.all().unwrap().iter().map(|kept| kept.key.0).collect();
    assert_eq!(left, [1]);
    fs::remove_dir_all(path).unwrap();
}

#[test]
fn a_pid_that_is_given_out_anew_has_a_new_log() {
    let path = directory("anew");
    let logs = Logs::open(&path).unwrap();
    let mut first = logs.create(1, 7, 7).unwrap();
    logs.name(1, Pid(129)).unwrap();
    first.append(b"first");
    let mut second = logs
        .resume(
            Piece {
                pid: Pid(129),
                nonce: 2,
                since_ms: 0,
            },
            8,
        )
        .unwrap();
    second.append(b"second");
    // A process that the first run has left in the background still writes.
    first.append(b" more");
    assert_eq!(read_all(&logs, 129), b"second");
    assert_eq!(logs.pieces(Some(Pid(129))).unwrap()[0].uid, 8);
    fs::remove_dir_all(path).unwrap();
}

#[test]
fn a_run_that_has_lost_its_pid_does_not_take_it_back() {
    let path = directory("replaced");
    let logs = Logs::open(&path).unwrap();
    drop(logs.create(1, 7, 7).unwrap());
    logs.name(1, Pid(129)).unwrap();
    let mut restored = logs.create(2, 7, 7).unwrap();
    logs.name(2, Pid(129)).unwrap();
    restored.append(b"restored");
    let first = Piece {
        pid: Pid(129),
        nonce: 1,
        since_ms: 0,
    };
    logs.resume_named(first, 7).unwrap().append(b"late");
    assert_eq!(read_all(&logs, 129), b"restored");
    fs::remove_dir_all(path).unwrap();
}
