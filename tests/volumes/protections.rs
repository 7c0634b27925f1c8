//! A move of a volume neither brings back a right nor drops a protection.

use super::{DATA, move_with_volume, shell, sleeper};
use crate::support::commands::must;
use crate::support::disks::Disks;
use crate::support::until;
use dunlin_lab::{Lab, Options};
use rustix::fs::{IFlags, XattrFlags, getxattr, ioctl_getflags, setxattr};
use rustix::io::Errno;
use std::fs::File;

#[test]
fn flags_of_chattr_travel_and_the_second_name_of_an_acl_does_not() {
    /// XFS would turn it into an ACL.
    const OF_XFS: &str = "trusted.SGI_ACL_FILE";
    let lab = Lab::up("volume-flags", &Options::default());
    let disks = Disks::new(&lab, [16; 3]);
    let path = |node: &str, name: &str| disks.path(node, DATA).join(name);
    shell(
        &lab,
        "n1",
        &format!("mkdir -p {DATA}/fixed; cd {DATA}; touch log plain fixed/key; chattr +a log; chattr -R +i fixed"),
    );
    setxattr(path("n1", "plain"), OF_XFS, b"outdated", XattrFlags::empty()).unwrap();
    let pid = sleeper(&lab, "n1");
    for node in ["n2", "n1"] {
        move_with_volume(&lab, pid, node);
        shell(&lab, node, &format!("echo {node} >>{DATA}/log"));
        let flags = ["log", "plain", "fixed", "fixed/key"].map(|name| {
            ioctl_getflags(File::open(path(node, name)).unwrap()).unwrap() & (IFlags::APPEND | IFlags::IMMUTABLE)
        });
        let wanted = [IFlags::APPEND, IFlags::empty(), IFlags::IMMUTABLE, IFlags::IMMUTABLE];
        assert_eq!(flags.map(|it| it.bits()), wanted.map(|it| it.bits()), "{node}");
        if node == "n2" {
            assert_eq!(
                getxattr(path(node, "plain"), OF_XFS, &mut [0u8; 16][..]),
                Err(Errno::NODATA)
            );
        }
    }
    assert_eq!(shell(&lab, "n3", &format!("cat {DATA}/log")), "n2\nn1\n");
    until("the old copy is set aside", || {
        path("n2", ".dunlin-volume/copy/fixed").exists()
    });
    must(&lab, &["volumes", "prune"]);
    assert!(!path("n2", ".dunlin-volume/copy/fixed").exists());
}
