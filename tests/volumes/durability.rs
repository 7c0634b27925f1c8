//! What a call has confirmed is on the block device, in a volume and in a file root.

use super::{DATA, sleeper, until_on};
use crate::file_root::{Apart, does};
use crate::support::disks::{DISK, Disks};

/// Each way opens a file with some flags, and writes `page` to it.
const WAYS: [(&str, &str); 7] = [
    ("0", "os.pwritev(f, [page], 0, os.RWF_DSYNC)"),
    ("0", "os.pwritev(f, [page], 0, os.RWF_SYNC | os.RWF_APPEND)"),
    ("os.O_DIRECT", "os.write(f, page)"),
    ("0", "fcntl.fcntl(f, fcntl.F_SETFL, os.O_DIRECT); os.write(f, page)"),
    ("0", "os.write(f, page); assert libc.syncfs(f) == 0"),
    (
        "0",
        "os.truncate(f, 4096); m = mmap.mmap(f, 0); m[:] = page[:]; assert libc.syncfs(f) == 0",
    ),
    ("0", "os.write(f, page); os.sync()"),
];

#[test]
fn each_kind_of_synced_write_reaches_the_disk() {
    let it = Apart::new("durability");
    let disks = Disks::new(&it.lab, [16; 3]);
    let mut writer = it.agent("writer");
    does(
        &mut writer,
        &["import ctypes; libc = ctypes.CDLL(None); page = mmap.mmap(-1, 4096)"],
    );
    // The file root comes first, because a sync of the volume would reach its files too.
    for (round, (node, directory)) in [("n2", DISK), ("n1", DATA), ("n3", DATA)].into_iter().enumerate() {
        if round == 1 {
            sleeper(&it.lab, "n1");
            until_on(&it.lab, "n1");
        }
        it.lab.move_process(writer.pid, node);
        for (way, (flags, write)) in WAYS.into_iter().enumerate() {
            let mark = format!("written-{round}-{way}");
            let open = format!("f = os.open('{directory}/{round}{way}', os.O_CREAT | os.O_RDWR | {flags})");
            does(
                &mut writer,
                &[&open, &format!("page.seek(0); page.write(b'{mark}')"), write],
            );
            assert!(
                disks.has_block("n1", mark.as_bytes()),
                "{directory} on {node}: {flags}, {write}"
            );
            does(&mut writer, &["m = None; os.close(f)"]);
        }
    }
}
