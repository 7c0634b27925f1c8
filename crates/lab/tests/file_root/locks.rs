//! Locks on files of the file root exclude the processes of all nodes, and a move keeps them.

use super::Apart;
use crate::locks::{KINDS, still_holds, teach};
use crate::support::{JOURNEY, until};

#[test]
fn writers_at_home_and_elsewhere_wait_while_the_holder_moves() {
    let it = Apart::new("root-locks");
    let [mut holder, mut near, mut far] = ["holder", "near", "far"].map(|name| it.agent(name));
    it.lab.move_process(far.pid, "n3");
    [&mut holder, &mut near, &mut far].into_iter().for_each(teach);
    for kind in KINDS {
        assert_eq!(holder.ask(&format!("lock('{kind}', 'EX')")), "None");
        near.ask(&format!("want('{kind}', 'EX')"));
    }
    for node in JOURNEY {
        it.lab.move_process(holder.pid, node);
        still_holds(&mut holder, &mut far, node);
        assert_eq!(near.ask("got"), "[]", "on {node}");
    }
    holder.ask("[os.close(fd) for fd in files.values()]");
    until("the writer at home has the locks", || near.ask("len(got)") == "3");

    KINDS
        .iter()
        .for_each(|kind| drop(far.ask(&format!("want('{kind}', 'EX')"))));
    it.lab.move_process(near.pid, "n2");
    still_holds(&mut near, &mut far, "after the second move");
    it.lab.kill(near.pid, 9);
    until("the writer elsewhere has the locks", || far.ask("len(got)") == "3");
}
