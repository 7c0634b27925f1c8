//! After a drain, no file of the new node has the numbers by which a program knows one of its open files.

use super::agent;
use crate::file_root::does;
use crate::support::Workshop;
use crate::support::commands::must;
use dunlin_lab::{Lab, Options};

#[test]
fn open_files_keep_their_numbers_to_themselves_in_a_drain() {
    // On so small a disk, ext4 gives out the inode numbers in a row.
    let options = Options {
        disk_bytes: Some(1 << 30),
        ..Options::default()
    };
    let lab = Lab::up("rivals", &options);
    let workshop = Workshop::new("rivals");
    let mut server = agent(&lab, "n1", &workshop, &["/var/lib/store"]);
    // The disks are equally new. So the closed files give the open ones numbers that the next node has still to give out.
    does(
        &mut server,
        &[
            "os.chdir('/'); os.mkdir('/var/cache/filler'); os.mkdir('/var/tmp/own')",
            "fill = lambda count: [open(f'/var/cache/filler/{n}', 'w').close() for n in range(count)]",
            "numbers = lambda paths: [os.stat(path)[1:3] for path in paths]",
            "fillers = lambda count: [f'/var/cache/filler/{n}' for n in range(count)]",
            "paths = [f'{top}/{n}' for top in ('/var/tmp/own', '/var/lib/store') for n in range(4)]",
            "fill(50); held = [open(path, 'w+') for path in paths]; known = numbers(paths)",
            "[os.unlink(path) for path in fillers(50)]",
        ],
    );
    for _ in 0..2 {
        let node = lab.process(server.pid).unwrap().node;
        must(&lab, &["drain", &node]);
        does(&mut server, &["fill(150)"]);
        assert_eq!(server.ask("set(known) & set(numbers(fillers(150)))"), "set()", "{node}");
        assert_eq!(server.ask("numbers(paths) == known"), "True", "{node}");
        does(&mut server, &["[os.unlink(path) for path in fillers(150)]"]);
    }
}
