//! The processes of a tree have the same files open many times, and change their tables while they move.

use super::{DATA, agent};
use crate::file_root::does;
use crate::support::Workshop;
use crate::support::disks::Disks;
use dunlin_lab::{Lab, Options};

#[test]
fn each_descriptor_of_a_tree_keeps_its_own_state() {
    let (lab, workshop) = (
        Lab::up("volume-tables", &Options::default()),
        Workshop::new("volume-tables"),
    );
    let _disks = Disks::new(&lab, [32; 3]);
    let mut parent = agent(&lab, "n1", &workshop, &[DATA]);
    does(
        &mut parent,
        &[
            "sys.dont_write_bytecode = True; import fcntl, tables",
            &format!("os.chdir('{DATA}'); tables.prepare()"),
            "shared, locked = os.open('0', os.O_RDONLY), open('locked', 'w+')",
            "memory = mmap.mmap(fd := os.memfd_create('memory'), os.write(fd, os.urandom(1 << 19)))",
        ],
    );
    let mut all = [parent.fork("in-volume"), parent.fork("in-root"), parent];
    does(&mut all[1], &["os.chdir('/disk'); tables.prepare()"]);
    does(
        &mut all[2],
        &["fcntl.lockf(locked, fcntl.LOCK_EX); os.set_inheritable(shared, True)"],
    );
    all.iter_mut().for_each(|it| does(it, &["tables.start()"]));
    let (content, mut offset) = (all[2].ask("hash(memory[:])"), 0);
    for node in ["n2", "n3", "n1"] {
        lab.move_tree(all[2].pid, node);
        for (one, is_parent) in all.iter_mut().zip([false, false, true]) {
            offset += 1;
            assert_eq!(one.ask("tables.wrong()"), "[]", "{node}");
            assert_eq!(one.ask("os.lseek(shared, 1, os.SEEK_CUR)"), offset.to_string());
            assert_eq!(one.ask("os.get_inheritable(shared)") == "True", is_parent);
            assert_eq!(
                one.ask("fcntl.lockf(locked, fcntl.LOCK_EX | fcntl.LOCK_NB)") == "None",
                is_parent
            );
            assert_eq!(one.ask("hash(memory[:])"), content);
        }
    }
}
