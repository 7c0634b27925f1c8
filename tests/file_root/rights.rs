//! A program has the same rights to its files on every node.

use super::{Apart, does};
use crate::support::commands::must;

#[test]
fn a_user_gains_no_file_and_loses_none() {
    let it = Apart::new("root-rights");
    it.at_home(
        "umask 077; echo secret >secret; mkdir closed; echo secret >closed/file; chmod 644 closed/file; \
         echo team >team; chgrp 4321 team; chmod 640 team; echo log >log; ln -s secret link; \
         cp /usr/bin/id hidden; chmod 711 hidden; cp /usr/bin/id setuid; chmod 4755 setuid; \
         mkdir small nosuid; mount -t tmpfs -o size=64k,mode=1777 tmpfs small; \
         mount -t tmpfs -o nosuid,mode=755 tmpfs nosuid; cp -p setuid nosuid; \
         echo code >program; chmod 6777 program",
    );
    let mut agent = it.agent("agent");
    does(
        &mut agent,
        &[
            "import struct, subprocess; log = os.open('log', os.O_WRONLY | os.O_APPEND)",
            "entry = lambda tag, may, who=-1: struct.pack('HHi', tag, may, who)",
            "acl = struct.pack('I', 2) + entry(1, 6) + entry(2, 4, 1234) + entry(4, 0) + entry(16, 4) + entry(32, 0)",
            "os.close(os.open('listed', os.O_CREAT, 0o600)); os.setxattr('listed', 'system.posix_acl_access', acl)",
            "os.setgroups([4321]); os.setresgid(1234, 1234, 1234); os.setresuid(1234, 1234, 1234)",
            "user = lambda path: subprocess.run([path, '-u'], capture_output=True, text=True).stdout.strip()",
        ],
    );
    for node in ["n2", "n3", "n1", "n2"] {
        it.lab.move_process(agent.pid, node);
        for forbidden in [
            "open('secret')",
            "open('link')",
            "open('closed/file')",
            "open('log')",
            "open(f'/proc/self/fd/{log}')",
            "open('team', 'a')",
            "open('listed', 'a')",
            "open('hidden')",
            "os.link('secret', 'closed/mine')",
            "os.rename('secret', 'mine')",
            "os.unlink('secret')",
            "os.chmod('secret', 0o666)",
            "os.chown('secret', 1234, -1)",
            "os.truncate('secret', 0)",
            "os.utime('secret')",
            "os.setxattr('secret', 'user.note', b'')",
            "os.mknod('device', 0o60666, os.makedev(7, 0))",
        ] {
            let answer = agent.ask(forbidden);
            assert!(answer.starts_with("PermissionError"), "{forbidden} on {node}: {answer}");
        }
        does(
            &mut agent,
            &["open('team').read(), open('listed').read(), os.write(log, b'.')"],
        );
        assert_eq!(
            agent.ask("user('./hidden'), user('./setuid')"),
            "('1234', '0')",
            "on {node}"
        );
        assert!(!agent.ask("user('nosuid/setuid') == '0'").contains("True"), "on {node}");
        let full = agent.ask("with open('small/file', 'wb') as file: file.write(bytes(1 << 20))");
        assert!(full.contains("No space left"), "{full}");
    }
    // The capabilities of a user namespace count for nothing outside it.
    let read = "subprocess.run(['unshare', '-Ur', 'cat', 'secret'], capture_output=True).stderr";
    assert!(agent.ask(read).contains("secret: Permission denied"));
    does(
        &mut agent,
        &[
            "os.umask(0o027); open('mine', 'w').close()",
            "with open('program', 'a') as file: file.write('more')",
        ],
    );
    assert_eq!(
        it.at_home("stat -c '%a %u %g' mine program"),
        "640 1234 1234\n777 0 0\n"
    );
}

/// The server must not follow a link that has taken the place of a name since the client's kernel has looked.
#[test]
fn a_race_with_a_link_reaches_no_other_file() {
    let it = Apart::new("root-race");
    it.at_home("umask 077; echo secret >secret");
    let [mut near, mut far] = ["near", "far"].map(|name| it.agent(name));
    for agent in [&mut near, &mut far] {
        does(
            agent,
            &["import contextlib; os.setgroups([]); os.setresgid(1234, 1234, 1234); os.setresuid(1234, 1234, 1234)"],
        );
    }
    it.lab.move_process(far.pid, "n2");
    does(
        &mut near,
        &[
            "def swap(): os.symlink('secret', 'new'); os.rename('new', 'name'); time.sleep(1e-4); os.unlink('name'); time.sleep(1e-4)",
            "goes_on = True; threading.Thread(target=lambda: [swap() for _ in iter(lambda: goes_on, False)]).start()",
        ],
    );
    does(
        &mut far,
        &[
            "exec(\"def attempt():\\n try: return os.read(os.open('name', os.O_RDWR | os.O_CREAT), 9)\\n except OSError as error: return error.errno\")",
            "seen = {attempt() for _ in range(500)}",
        ],
    );
    does(&mut near, &["goes_on = False"]);
    assert_eq!(
        far.ask("errno.EACCES in seen, b'' in seen, b'secret\\n' in seen"),
        "(True, True, False)"
    );
}

#[test]
fn a_refused_truncation_leaves_the_content() {
    let it = Apart::new("root-truncation");
    it.at_home("cp /bin/sleep .; echo text >kept");
    let mut agent = it.agent("agent");
    it.lab.move_process(agent.pid, "n2");
    does(
        &mut agent,
        &["child = subprocess.Popen(['./sleep', '1000']); c = ctypes.CDLL(None)"],
    );
    assert!(agent.ask("os.open('sleep', os.O_TRUNC)").contains("Text file busy"));
    // Landlock handles LANDLOCK_ACCESS_FS_TRUNCATE, and allows it nowhere.
    assert_eq!(
        agent.ask("c.syscall(446, c.syscall(444, (1 << 14).to_bytes(8, 'little'), 8, 0), 0)"),
        "0"
    );
    assert!(agent.ask("open('kept', 'w')").contains("Permission denied"));
    assert_eq!(it.at_home("cmp sleep /bin/sleep; cat kept"), "text\n");
}

#[test]
fn a_worker_takes_along_what_it_has_opened_as_root_and_gains_no_file_of_the_destination() {
    let it = Apart::new("root-key");
    for (node, key) in [("n1", "the key of n1"), ("n2", "n2's"), ("n3", "the key of n3")] {
        let script = format!("umask 077; printf \"{key}\" >/etc/dunlin-test.key");
        must(&it.lab, &["--node", node, "run", "sh", "-c", &script]);
    }
    let mut agent = it.agent("worker");
    does(
        &mut agent,
        &[
            "import mmap; os.chdir('/'); key = os.open('/etc/dunlin-test.key', os.O_RDONLY); os.read(key, 4)",
            "mapped = mmap.mmap(key, 0, prot=mmap.PROT_READ); os.setgid(1234); os.setuid(1234)",
        ],
    );
    must(&it.lab, &["drain", "n1"]);
    must(&it.lab, &["lab", "off", "n1"]);
    let read = agent.ask("os.read(key, 99), mapped[:]");
    assert_eq!(read, "(b'key of n1', b'the key of n1')");
    for path in ["'/etc/dunlin-test.key'", "f'/proc/self/fd/{key}'"] {
        let answer = agent.ask(&format!("open({path})"));
        assert!(answer.starts_with("PermissionError"), "{path}: {answer}");
    }
}
